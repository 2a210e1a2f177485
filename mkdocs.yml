site_name: Tercet
site_description: A cluster framework for Trio with a deterministic simulator, compatible with etcd
site_dir: build/site
use_directory_urls: false
strict: true
exclude_docs: |
  /api_extension.py
  /site_hooks.py
  __pycache__/
validation:
  omitted_files: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the site loads nothing from other hosts
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

extra_css: [site.css]
hooks: [docs/site_hooks.py]

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options:
            docstring_options: {returns_multiple_items: false, returns_named_value: false, warnings: false}
            docstring_section_style: list
            extensions: [docs/api_extension.py]
            filters: ["!^_", "^__a(enter|next)__$"]
            heading_level: 3
            inherited_members: true
            line_length: 80
            members_order: source
            separate_signature: true
            show_attribute_values: false
            show_overloads: false
            show_root_heading: true
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true

nav:
  - Home:
      - Overview: index.md
      - Install: install.md
      - Guarantees and limits: guarantees.md
  - Tutorial:
      - tutorial/1-one-member.md
      - tutorial/2-three-members.md
      - tutorial/3-simulated-test.md
      - tutorial/4-workers.md
      - tutorial/5-held.md
      - tutorial/6-http.md
      - tutorial/7-second-release.md
  - Concepts:
      - concepts/commands.md
      - concepts/leases.md
      - concepts/identity.md
      - concepts/simulation.md
      - Structured concurrency: structured-concurrency.md
  - Build a service:
      - Replicated state machines: state-machines.md
      - Embed a member: embed.md
      - Run background jobs: jobs.md
      - Control when jobs run: job-controls.md
      - Spread work: spread.md
      - Keep a local copy of a table: mirrors.md
      - Retries, errors and events: state-machine-features.md
      - Recipes for a service: state-machine-recipes.md
      - Inspection, maintenance, metrics and backups: state-machine-operations.md
      - Python client: client.md
      - Synchronous client: sync-client.md
      - Examples:
          - Overview: examples/README.md
          - An uptime monitor that runs its own cluster: examples/monitor.md
          - A booking service, from test to restore: examples/booking.md
          - Feature flags: examples/flags.md
          - Exclusive backup: examples/backup.md
          - Queue without a state machine: examples/queue_worker.md
          - Service registry: examples/services.md
          - Load balancer: examples/balancer.md
          - Notifications: examples/news.md
          - Barrier: examples/parts.md
          - Flask application: examples/webapp.md
          - Job scheduler as a state machine: examples/cron.md
          - Bank transfers: examples/bank.md
  - Testing:
      - Choose a way to test: ways-to-test.md
      - Test your code in the simulator: testing.md
      - Control the search: search.md
      - Check linearizability with Hypothesis: linearizability.md
      - Test your own protocol: protocols.md
      - Test other applications:
          - Test your web application: web-application.md
          - Find a bug in your own system: find-a-bug.md
      - Run fault campaigns:
          - Run fault-injection campaigns: campaigns.md
          - Check recorded histories: histories.md
          - What the tests find and miss: found.md
  - Run a real cluster:
      - Deploy on three hosts: deploy.md
      - Deploy with systemd or containers: packaging/README.md
      - Deploy in Kubernetes: statefulset.md
      - Operate a cluster: operations.md
      - Runbooks:
          - Members and backups: runbooks.md
          - Disk space: runbooks-disk.md
          - Security and upgrades: runbooks-security.md
      - Run Kubernetes on Tercet: kubernetes.md
      - Authentication: auth.md
      - Back up, restore and migrate: snapshots.md
      - Web console: console.md
      - Performance: performance.md
      - Frozen features:
          - v2 API: v2-api.md
          - Balance a service with HAProxy: discovery-tutorial.md
  - Teach Raft:
      - Raft course: course/index.md
      - Lessons: lessons.html
      - What breaks without each rule: course/rules.md
      - How the lab works: lab.md
      - Handouts:
          - course/1-election.md
          - course/2-log.md
          - course/3-crashes.md
          - course/4-network.md
          - course/5-kv.md
          - course/6-reads.md
          - course/7-snapshots.md
          - course/8-membership.md
      - Teacher's guide: teaching.md
      - Lesson format: reference/lessons.md
      - 中文:
          - 概览: zh/course/index.md
          - 交互式课程: zh/lessons.html
          - zh/course/rules.md
          - 实验说明: zh/lab.md
          - zh/course/1-election.md
          - zh/course/2-log.md
          - zh/course/3-crashes.md
          - zh/course/4-network.md
          - zh/course/5-kv.md
          - zh/course/6-reads.md
          - zh/course/7-snapshots.md
          - zh/course/8-membership.md
          - 教师指南: zh/teaching.md
          - 课程格式: zh/reference/lessons.md
  - Reference:
      - Python API:
          - Overview: reference/api/index.md
          - reference/api/members.md
          - reference/api/client.md
          - reference/api/recipes.md
          - reference/api/state-machines.md
          - reference/api/jobs.md
          - reference/api/errors.md
          - reference/api/testing.md
          - reference/api/strategies.md
      - Services:
          - Embedded members: reference/embedded-members.md
          - Rules for state machines: reference/state-machines.md
          - Rules for spread work: reference/spread.md
          - Guarantees of the client: reference/client.md
      - Tests:
          - Simulated tests: reference/simulated-tests.md
          - Simulated hosts: reference/simulated-hosts.md
          - Simulated servers: reference/simulated-servers.md
          - Faults and workloads: faults.md
      - Clusters:
          - Command line: reference/cli.md
          - Members: reference/members.md
          - Health, logs and metrics: reference/monitoring.md
          - Peers: reference/peers.md
          - Differences from etcd: reference/etcd-differences.md
          - Supported platforms: reference/platforms.md
          - Limits: reference/limits.md
          - Security: SECURITY.md
          - Changelog: CHANGELOG.md
          - Service discovery: reference/service-discovery.md
      - Terms:
          - Glossary: reference/glossary.md
          - Names in Raft, etcd and Tercet: reference/names.md
  - Contribute:
      - Contributing: CONTRIBUTING.md
      - Architecture: architecture.md
      - Raft: raft.md
      - Storage: storage.md
      - WAL format: log-format.md
