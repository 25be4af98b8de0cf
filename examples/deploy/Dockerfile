# Build from the project root: docker build -t pyraft:local -f examples/deploy/Dockerfile .
FROM python:3.15-slim AS build
COPY pyproject.toml setup.cfg README.md LICENSE /src/
COPY pyraft /src/pyraft
RUN python -m venv /opt/pyraft
RUN /opt/pyraft/bin/pip install --no-cache-dir '/src[server]'

FROM python:3.15-slim
COPY --from=build /opt/pyraft /opt/pyraft
ENV PATH=/opt/pyraft/bin:$PATH
# With several arenas, glibc can double the member's memory.
ENV MALLOC_ARENA_MAX=1
RUN useradd --uid 10001 --no-create-home pyraft
RUN install -d -m 700 -o 10001 -g 10001 /var/lib/pyraft
USER 10001
# Without a volume, the data is lost with the container and the member must recover it from the others.
VOLUME /var/lib/pyraft
EXPOSE 7000 7100
ENTRYPOINT ["pyraft"]
CMD ["--help"]
