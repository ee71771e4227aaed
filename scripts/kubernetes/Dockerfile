# Images for nodes.yaml and postgresql.yaml, with the packages of scripts/package:
#
#   docker build --file scripts/kubernetes/Dockerfile --target nodes --tag pgraft:1.3.0 target/package
#   docker build --file scripts/kubernetes/Dockerfile --target postgresql --tag postgresql-pgraft:17 target/package
FROM debian:bookworm-slim AS nodes
COPY pgraft_*.deb /tmp/
RUN apt-get update && apt-get install --yes --no-install-recommends /tmp/pgraft_*.deb && \
    rm --recursive /tmp/*.deb /var/lib/apt/lists/*

FROM postgres:17-bookworm AS postgresql
COPY postgresql-17-pgraft_*.deb /tmp/
RUN apt-get update && apt-get install --yes --no-install-recommends /tmp/postgresql-17-pgraft_*.deb && \
    rm --recursive /tmp/*.deb /var/lib/apt/lists/*
