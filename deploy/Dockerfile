# Run this in the root of the repository: docker build -f deploy/Dockerfile -t meridian .
FROM rust:1.100-slim AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock build.rs ./
# Cargo needs the benchmarks and tests that Cargo.toml lists, although it does not build them here.
COPY benches benches
COPY tests tests
# `meridian deploy` has the units built in.
COPY deploy/systemd deploy/systemd
COPY README.md CONSISTENCY.md ./
COPY docs docs
COPY proto proto
COPY src src
# Sets the commit that `meridian --version` prints: --build-arg MERIDIAN_COMMIT="$(git describe --always --dirty --abbrev=12 --exclude='*')"
ARG MERIDIAN_COMMIT=
RUN cargo build --profile dist --locked --bin meridian

FROM debian:stable-slim
RUN useradd --uid 7170 meridian && install -d -m 0700 -o meridian /data /certs /certs/node
# The authorities by which `meridian backup` checks an S3 store.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/target/dist/meridian /usr/local/bin/meridian
USER meridian
VOLUME /data
EXPOSE 7170 7270
STOPSIGNAL SIGTERM
ENTRYPOINT ["meridian"]
CMD ["start", "--data", "/data", "--listen", "0.0.0.0:7170", "--http", "0.0.0.0:7270"]
