# The image of the `evidence` command: a worker unless told otherwise.

FROM python:3.14.8-slim-trixie AS build
WORKDIR /src
COPY requirements.txt requirements-build.txt ./
RUN python -m venv /opt/build \
    && /opt/build/bin/pip install --no-cache-dir --no-deps --require-hashes --requirement requirements-build.txt \
    && python -m venv /opt/evidence \
    && /opt/evidence/bin/pip install --no-cache-dir --no-deps --require-hashes --requirement requirements.txt
COPY pyproject.toml hatch_build.py README.md CHANGELOG.md LICENSE ./
COPY benchmarks/error-rates.md benchmarks/speed.md benchmarks/
COPY client/README.md client/
COPY client-ts/README.md client-ts/
COPY evidence_pipeline evidence_pipeline
COPY cli cli
COPY contracts contracts
COPY docs docs
COPY examples examples
COPY export export
COPY operations operations
COPY pipeline pipeline
COPY readout readout
COPY responder responder
COPY runtime runtime
COPY signals signals
COPY sinks sinks
COPY unit_metrics unit_metrics
RUN /opt/build/bin/python -m hatchling build --target wheel --directory /wheels \
    && /opt/evidence/bin/pip install --no-cache-dir --no-deps --no-index /wheels/*.whl

FROM python:3.14.8-slim-trixie
# /lake belongs to the user, and so does a new volume that is mounted there
RUN groupadd --gid 10001 evidence \
    && useradd --uid 10001 --gid evidence --no-create-home --home-dir /nonexistent --shell /usr/sbin/nologin evidence \
    && install --directory --owner evidence --group evidence /lake /flags /sources
COPY --from=build /opt/evidence /opt/evidence
ENV PATH=/opt/evidence/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    EVIDENCE_LAKE=/lake \
    EVIDENCE_FLAGS=/flags \
    EVIDENCE_SOURCES=/sources
USER 10001:10001
VOLUME ["/lake"]
ENTRYPOINT ["evidence"]
CMD ["worker"]
