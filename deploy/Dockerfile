# One image with both programs, kvnode and kvctl, the list of what they are made of, and nothing else.
#
#   docker build -f deploy/Dockerfile -t quorate .
#
# The build stage needs cargo, rustc, a C linker and the static C library; any image that has them
# will do. Where none can be pulled, deploy/base-image.sh makes one of the system it runs on.
ARG RUST_BASE=rust:1.95-slim-bookworm
FROM ${RUST_BASE} AS build
# The profile of Cargo.toml. "release" is built in less time, for slower programs.
ARG PROFILE=dist
# How much the compiler optimises; less makes the build faster and the programs slower.
ARG OPT_LEVEL=3
# The parts of a crate that are compiled in parallel. More help only on a machine with many cores.
ARG CODEGEN_UNITS=1

WORKDIR /src
COPY . .

# The target is named, although it is the machine's own, because flags then reach the programs alone
# and not what cargo builds for itself (build scripts and macros cannot be static). What is not copied
# out is removed in the same step, since engines keep the result of each. Huge pages speed rustc up.
RUN set -e; \
    target="$(rustc -vV | sed -n 's/^host: //p')"; \
    export RUSTFLAGS="-C target-feature=+crt-static" \
        CARGO_PROFILE_RELEASE_OPT_LEVEL="$OPT_LEVEL" CARGO_PROFILE_RELEASE_CODEGEN_UNITS="$CODEGEN_UNITS" \
        CARGO_INCREMENTAL=0 MALLOC_CONF=thp:always,metadata_thp:always; \
    cargo build --profile "$PROFILE" --locked --target "$target" --bin kvnode --bin kvctl; \
    mkdir -p /out/bin /out/data /out/secret /out/etc; \
    cp "target/$target/$PROFILE/kvnode" "target/$target/$PROFILE/kvctl" /out/bin/; \
    strip /out/bin/kvnode /out/bin/kvctl; \
    deploy/sbom.sh > /out/sbom.json; \
    rm -rf target "${CARGO_HOME:-$HOME/.cargo}/registry"; \
    echo 'quorate:x:10001:10001::/data:/sbin/nologin' > /out/etc/passwd; \
    echo 'quorate:x:10001:' > /out/etc/group

FROM scratch
COPY --from=build /out/bin/ /usr/local/bin/
COPY --from=build /out/etc/ /etc/
COPY --from=build /out/sbom.json /usr/share/quorate/
# A new volume takes over the owner of the directory it is mounted on.
COPY --from=build --chown=10001:10001 /out/data/ /data/
COPY --from=build --chown=10001:10001 /out/secret/ /secret/

ENV PATH=/usr/local/bin \
    QUORATE_DATA_DIR=/data
USER 10001:10001
VOLUME /data
EXPOSE 7401 7501
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=4s --start-period=30s --retries=3 \
    CMD ["/usr/local/bin/kvnode", "health", "--ready"]
ENTRYPOINT ["/usr/local/bin/kvnode"]
CMD ["start"]
