# From the repository's top: docker build -f docker/Dockerfile -t walpost .
# On Debian, so that you can add a program that fetches tokens. static.Dockerfile makes the image from scratch.
FROM rust:1-slim-bookworm AS build
COPY scripts/build-packages.txt /tmp/
RUN apt-get update \
 && xargs -a /tmp/build-packages.txt apt-get install -y --no-install-recommends \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY Cargo.toml Cargo.lock ./
COPY src src
COPY sql sql
COPY docs docs
COPY scripts scripts
# The allocator must know the largest page of a machine that the image may run on: on ARM some have 64 KiB.
RUN if [ "$(uname -m)" = aarch64 ]; then export JEMALLOC_SYS_WITH_LG_PAGE=16; fi \
 && cargo build --release --locked \
 && scripts/notices > NOTICES.txt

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
