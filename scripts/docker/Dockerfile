# PostgreSQL 17 with pgraft, for the files compose.yaml and failover.yaml.

# Builds pgraft. PostgreSQL comes from scripts/setup, too: pgraft is compiled and tested with exactly
# this version.
FROM rust:1.95.0-slim-bookworm AS build
COPY --from=mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/
ENV PGRAFT_PG_HOME=/usr/local/pgsql
WORKDIR /pgraft
COPY . .
# The copy lacks .git. For `pgraft --version`, build with --build-arg PGRAFT_COMMIT=$(git rev-parse HEAD).
ARG PGRAFT_COMMIT
# The output of scripts/install advises to configure the server, which the image does itself.
RUN --mount=type=cache,target=target --mount=type=cache,target=/usr/local/cargo/registry \
    scripts/setup 17 && scripts/install --dev --pg-config $PGRAFT_PG_HOME/17/bin/pg_config > /dev/null

FROM debian:bookworm-slim
RUN useradd postgres && install --directory --owner=postgres /data /certificates
COPY --from=build /usr/local/pgsql/17 /usr/local/pgsql/17
COPY scripts/docker/start scripts/docker/start-failover /usr/local/bin/
ENV PATH=/usr/local/pgsql/17/bin:$PATH PGDATA=/data/postgres PGHOST=/tmp
USER postgres
# Ends all connections and stops; the default would wait for the clients.
STOPSIGNAL SIGINT
CMD ["start"]
