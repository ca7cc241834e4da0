# From the repository's top: docker build -f docker/Dockerfile -t walpost .
# On Debian, so that you can add a program that fetches tokens. static.Dockerfile makes the image from scratch.
FROM rust:1-slim-bookworm AS build
COPY scripts/build-packages.txt /tmp/
RUN apt-get update \
 && xargs -a /tmp/build-packages.txt apt-get install -y --no-install-recommends \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
# The allocator must know the largest page of a machine that the image may run on: on ARM some have 64 KiB.
ENV AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE=16
# An empty program compiles the dependencies into a layer of their own, which a change of the sources leaves valid.
# Its output is removed, or cargo would take it for newer than the real sources.
COPY Cargo.toml Cargo.lock ./
RUN mkdir src sql && touch src/lib.rs && echo 'fn main() {}' > src/main.rs && cp src/main.rs sql/build.rs \
 && cargo fetch --locked \
 && cargo build --release --locked \
 && cargo clean --release --locked --package walpost \
 && rm -r src sql
COPY src src
COPY sql sql
COPY docs docs
COPY docker/prometheus/walpost.rules.yml docker/prometheus/
COPY docker/grafana/walpost.json docker/grafana/
RUN cargo build --release --locked
COPY scripts scripts
RUN scripts/lib/notices > NOTICES.txt

FROM debian:bookworm-slim
RUN apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates libcurl4 libssl3 zlib1g \
 && rm -rf /var/lib/apt/lists/* \
 && useradd --uid 10001 --no-create-home --shell /usr/sbin/nologin walpost
COPY --from=build /src/target/release/walpost /usr/local/bin/
COPY --from=build /src/NOTICES.txt /usr/share/doc/walpost/
COPY LICENSE /usr/share/doc/walpost/
# walpost.toml is looked for here.
WORKDIR /etc/walpost
# Reachable from outside the container; the default is loopback. A file that sets `http.listen` has the last word.
ENV HTTP_LISTEN=0.0.0.0:9464
EXPOSE 9464
# A number: Kubernetes can't tell from a name that it isn't root.
USER 10001:10001
ENTRYPOINT ["walpost"]
CMD ["run"]
