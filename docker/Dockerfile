# The raftkv CLI and server, running as a non-root user: see docs/operations/docker.md. `make image` builds
# the last commit and tags it with the version. To build the working tree, run this in the repository root:
#
#   docker build -f docker/Dockerfile -t raftkv .
#
# BASE may be any Debian-based image with Python 3.11 or newer, from Debian's packages or from python.org. The
# default is the official image, whose Python is built with profile-guided and link-time optimization.
# docker-compose passes an empty BASE when the variable is unset.
ARG BASE
ARG IMAGE=${BASE:-python:3.14-slim-bookworm}

FROM ${IMAGE} AS dependencies
# The first line selects a custom package index. None of these arguments reach the final image.
ARG PIP_INDEX_URL PIP_EXTRA_INDEX_URL PIP_TRUSTED_HOST PIP_CERT \
    PIP_CONSTRAINT=/src/locked.txt PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore
WORKDIR /src

# Debian ships pip and the Python headers as separate packages. Other Pythons include them.
RUN packages="gcc libc6-dev"; \
    case "$(command -v python3)" in /usr/bin/*) packages="$packages libpython3-dev python3-venv" ;; esac; \
    apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
      -o Dpkg::Options::=--force-unsafe-io $packages >/dev/null

# The dependencies and the extra `all`. These layers stay cached when raftkv changes.
# The libraries that a wheel bundles are not stripped, because NumPy's then fail to load.
COPY pyproject.toml requirements/locked.txt ./
RUN python3 -m venv /tools && /tools/bin/pip install -q --upgrade pip setuptools && \
    python3 -c 'import tomllib; project = tomllib.load(open("pyproject.toml", "rb"))["project"]; \
      extras = project["optional-dependencies"]; \
      included = [extras[name.removeprefix("raftkv[").removesuffix("]")] for name in extras["all"]]; \
      print(*sum(included, project["dependencies"]), sep="\n")' >needed.txt && \
    /tools/bin/pip wheel -q --no-build-isolation --wheel-dir /wheels -r needed.txt && \
    python3 -m venv --without-pip /opt/raftkv && \
    /tools/bin/pip --python /opt/raftkv/bin/python install -q --no-index --no-deps /wheels/* && \
    find /opt/raftkv -name '*.so*' -not -path '*.libs/*' -exec strip --strip-debug {} + && \
    /opt/raftkv/bin/python -I -c 'import numpy'

FROM dependencies AS build
ARG PIP_CONSTRAINT=/src/locked.txt PIP_DISABLE_PIP_VERSION_CHECK=1 PIP_NO_CACHE_DIR=1 PIP_ROOT_USER_ACTION=ignore
# The build fails if the C extension is missing or cannot reach Lua. Otherwise raftkv would silently fall back to Python.
COPY . .
RUN /tools/bin/pip wheel -q --no-build-isolation --no-deps --wheel-dir /own . && \
    /tools/bin/pip --python /opt/raftkv/bin/python install -q --no-index --no-deps /own/* && \
    /opt/raftkv/bin/python -I -c 'from raftkv.scripting.native import EXTENSION; assert EXTENSION'

FROM ${IMAGE}
# The client address is set in a file, which has the lowest precedence. The HTTP address is a variable, because the health check reads it.
ENV PATH=/opt/raftkv/bin:$PATH RAFTKV_CONFIG=/opt/raftkv/image/raftkv.toml RAFTKV_HTTP_LISTEN=0.0.0.0:8379
EXPOSE 7379 8379 17379
# /health, not /ready, because many supervisors restart unhealthy containers. A restart helps a halted node, but harms one
# that is loading its data or waiting for its peers.
HEALTHCHECK --interval=5s --timeout=5s --retries=6 --start-period=5m \
    CMD ["python", "-IS", "/opt/raftkv/image/probe.py", "/health"]
ENTRYPOINT ["raftkv"]
CMD ["server"]

# /etc/raftkv holds the password and the peer secret. A volume inherits the owner of the directory it is mounted on.
RUN groupadd --gid 10001 raftkv && useradd --uid 10001 --gid 10001 --no-create-home --home-dir /var/lib/raftkv raftkv && \
    install -d -o raftkv -g raftkv -m 700 /var/lib/raftkv /etc/raftkv
COPY --from=build /opt/raftkv /opt/raftkv
# The S3 client does not start without CA certificates, which a minimal base image lacks.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY docker/image /opt/raftkv/image
VOLUME /var/lib/raftkv
WORKDIR /var/lib/raftkv
USER 10001:10001
