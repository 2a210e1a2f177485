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
extra_javascript: [search.js]
hooks: [docs/site_hooks.py]

markdown_extensions:
  - admonition
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

plugins:
  - search:
      # Split at punctuation, but not within `db.work` or `world.host`. Drop `tercet.` and the endings of words, so that "retries" finds "retry".
      separator: '[\s\-,:;!?=\[\](){}"`/@|<>]+|\btercet\.|(?<!\bdb)(?<!\bworld)\.(?!\d)|(?<=[a-z]{3})(?:i?e[ds]|ing|[ey]|(?<!s)s)\b'
      fields: {title: {boost: 5}}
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
  - Build:
      - State machines: state-machines.md
      - Events and timers: events.md
      - Change a class: class-changes.md
      - Jobs: jobs.md
      - Job rules: job-rules.md
      - Spread work: spread.md
      - Mirrors: mirrors.md
      - Calls between processes: calls.md
      - Presence: presence.md
      - Embed a member: embed.md
      - Client: client.md
      - Examples:
          - Overview: examples/README.md
          - An uptime monitor that runs its own cluster: examples/monitor.md
          - A booking service, from test to restore: examples/booking.md
          - Feature flags: examples/flags.md
          - Control plane for agents: examples/fleet.md
          - A chat with WebSockets: examples/chat.md
          - Exclusive backup: examples/backup.md
          - Queue without a state machine: examples/queue_worker.md
          - Service registry: examples/services.md
          - Load balancer: examples/balancer.md
          - Notifications: examples/news.md
          - Barrier: examples/parts.md
          - Flask application: examples/webapp.md
          - Job scheduler as a state machine: examples/cron.md
          - Bank transfers: examples/bank.md
  - Test:
      - Simulated tests: testing.md
      - Control the search: search.md
      - Failure reports: failure-reports.md
      - Your own protocol: protocols.md
      - A web application: web-application.md
      - Simulated hosts: simulated-hosts.md
      - Campaigns: campaigns.md
      - Histories: histories.md
      - Fault catalog: faults.md
  - Operate:
      - Deploy on three hosts: deploy.md
      - Deploy with systemd or containers: packaging/README.md
      - Deploy in Kubernetes: statefulset.md
      - Run Kubernetes on Tercet: kubernetes.md
      - Membership: membership.md
      - Backup and restore: backup.md
      - Upgrade: upgrade.md
      - Security: security.md
      - Storage: storage.md
      - Migrate: migrate.md
      - Monitoring: monitoring.md
      - Inspect state and jobs: inspect.md
      - Troubleshooting: troubleshooting.md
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
          - reference/api/calls.md
          - reference/api/errors.md
          - reference/api/testing.md
          - reference/api/strategies.md
      - Command line: reference/cli.md
      - Limits: reference/limits.md
      - Platforms: reference/platforms.md
      - etcd compatibility: reference/etcd-differences.md
      - Service discovery: reference/service-discovery.md
      - Performance: performance.md
      - Test evidence: evidence.md
      - Glossary: reference/glossary.md
      - Threat model: threat-model.md
      - Changelog: CHANGELOG.md
  - Contribute:
      - Contributing: CONTRIBUTING.md
      - Architecture: architecture.md
      - Raft: raft.md
      - Stored formats: formats.md
