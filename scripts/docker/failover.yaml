# A PostgreSQL 17 primary and two standbys with automatic failover, each in a container with its own volume.
#
#   docker compose --file scripts/docker/failover.yaml up --wait
#   psql 'host=127.0.0.1,127.0.0.1,127.0.0.1 port=5441,5442,5443 user=postgres target_session_attrs=read-write'
#
# They accept all connections without a password, so their ports are open only on this computer.
# `scripts/cluster --docker --failover --nodes N` repeats each line about the first node for all N nodes.
name: pgraft-failover

x-node: &node
  image: pgraft
  build:
    context: ../..
    dockerfile: scripts/docker/Dockerfile
  command: start-failover
  init: true # process 1 must wait for the children of a killed PostgreSQL
  restart: on-failure
  stop_grace_period: 2m # a primary makes a checkpoint and hands over
  environment:
    MEMBERS: >-
      node1=pgraft-node1:7001,
      node2=pgraft-node2:7001,
      node3=pgraft-node3:7001,
    PGRAFT_SOCKET: /data/pgraft/pgraft.sock
    PGRAFT_FAILOVER_AFTER: ${PGRAFT_FAILOVER_AFTER:-2s}
  healthcheck: # a server is healthy if it serves clients
    test: psql --host=127.0.0.1 --command='SELECT 1'
    interval: 5s
    start_period: 5m

services:
  node1: {<<: *node, hostname: node1, container_name: pgraft-node1, ports: ['127.0.0.1:5441:5432'], volumes: ['node1:/data', 'certificates:/certificates']}
  node2: {<<: *node, hostname: node2, container_name: pgraft-node2, ports: ['127.0.0.1:5442:5432'], volumes: ['node2:/data', 'certificates:/certificates']}
  node3: {<<: *node, hostname: node3, container_name: pgraft-node3, ports: ['127.0.0.1:5443:5432'], volumes: ['node3:/data', 'certificates:/certificates']}

volumes:
  certificates:
  node1:
  node2:
  node3:
