# A three-member cluster with client ports 2379, 22379 and 32379 on the host:
#   podman compose -f packaging/compose.yaml up --build
#   etcdctl --endpoints localhost:2379,localhost:22379,localhost:32379 put hello world
# After the first start, add --initial-cluster-state=existing, so that missing volumes found no empty cluster.
x-member: &member
  build:
    context: ..
    dockerfile: packaging/Containerfile
  image: tercet
  restart: on-failure
  stop_grace_period: 15s
  healthcheck:
    test: ["CMD", "etcdctl", "endpoint", "health"]
    interval: 5s
    start_period: 20s

services:
  n1:
    <<: *member
    command: [--name=n1, "--peers=n1=n1,n2=n2,n3=n3", --peer-auto-tls]
    ports:
      - "2379:2379"
    volumes:
      - n1:/var/lib/tercet

  n2:
    <<: *member
    command: [--name=n2, "--peers=n1=n1,n2=n2,n3=n3", --peer-auto-tls]
    ports:
      - "22379:2379"
    volumes:
      - n2:/var/lib/tercet

  n3:
    <<: *member
    command: [--name=n3, "--peers=n1=n1,n2=n2,n3=n3", --peer-auto-tls]
    ports:
      - "32379:2379"
    volumes:
      - n3:/var/lib/tercet

volumes:
  n1:
  n2:
  n3:
