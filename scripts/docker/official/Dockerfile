# Docker's official image of PostgreSQL with automatic failover. docs/CONTAINERS.md explains it.
#
#   scripts/package 17
#   docker build --file scripts/docker/official/Dockerfile --tag postgresql-failover:17 .
ARG MAJOR=17
FROM postgres:$MAJOR-bookworm
# The volume of the official image. From version 18 on, it is /var/lib/postgresql.
ARG VOLUME=/var/lib/postgresql/data
COPY target/package/postgresql-$PG_MAJOR-pgraft_*.deb /tmp/
RUN apt-get update && apt-get install --yes --no-install-recommends tini /tmp/postgresql-*.deb && \
    rm --recursive /tmp/*.deb /var/lib/apt/lists/*
COPY scripts/docker/official/pgraft-entrypoint /usr/local/bin/
# PGDATA is a subfolder, so that a new copy of the database can keep the old files beside it.
ENV PGDATA=$VOLUME/postgresql \
    PGRAFT_DATA_DIR=$VOLUME/pgraft \
    PGRAFT_SOCKET=$VOLUME/pgraft/pgraft.sock \
    PGRAFT_LISTEN_ADDRESS=0.0.0.0:7001 \
    PGRAFT_HTTP_ADDRESS=0.0.0.0:8008
EXPOSE 7001 7002 8008
# Process 1 must wait for the children of a killed PostgreSQL.
ENTRYPOINT ["tini", "-s", "--", "pgraft-entrypoint"]
CMD ["postgres"]
