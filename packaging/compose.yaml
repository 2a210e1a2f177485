# A three-member cluster on one host, with client ports 2379, 22379 and 32379 on 127.0.0.1.
# "Compose" in README.md has the commands that found it, and that let it survive a reboot.
x-member: &member
  image: tercet
  pull_policy: never  # build it from Containerfile
  restart: always  # Podman 5.4 starts no container with another policy at boot
  stop_grace_period: 15s
  environment:
    ETCD_AUTO_COMPACTION_RETENTION: 1h
    ETCD_HOST_WHITELIST: localhost,127.0.0.1,n1,n2,n3  # against DNS rebinding; --peers rejects other origins
  healthcheck:
    test: ["CMD", "etcdctl", "endpoint", "health"]
    interval: 5s
    start_period: 2m  # "up --wait" fails if a member needs longer to join

services:
  n1:
    <<: *member
    command: [--name=n1, "--peers=n1=n1,n2=n2,n3=n3", --peer-auto-tls, --trusted-network]
    ports:
      - "127.0.0.1:2379:2379"
    volumes:
      - n1:/var/lib/tercet

  n2:
    <<: *member
    command: [--name=n2, "--peers=n1=n1,n2=n2,n3=n3", --peer-auto-tls, --trusted-network]
    ports:
      - "127.0.0.1:22379:2379"
    volumes:
      - n2:/var/lib/tercet

  n3:
    <<: *member
    command: [--name=n3, "--peers=n1=n1,n2=n2,n3=n3", --peer-auto-tls, --trusted-network]
    ports:
      - "127.0.0.1:32379:2379"
    volumes:
      - n3:/var/lib/tercet

volumes:
  n1:
  n2:
  n3:
