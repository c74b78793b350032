# Docker image for a ringgossip peer. Build it in the folder that contains ringgossip's pyproject.toml:
#
#   docker build -t ringgossip .
#   docker run -d --init --network host --stop-timeout @STOP@ -e RINGGOSSIP_JOIN=TOKEN \
#       -v ringgossip:/var/lib/ringgossip -v work:/work ringgossip
#
# The peer delivers models to /work/checkpoints, and shares the games in /work/games. Give your program's container
# the volume `work` too, and run it as user 1000. For other folders, change the last line.
# Keep the volume `ringgossip`: without it, a new container is a new node, and sends its games again.
#
# `ringgossip token` prints a TOKEN; for a machine that only plays, add `--reads models`.
# `ringgossip export compose` prints the equivalent Compose file.
FROM python:3.15-slim AS build
COPY . /src
RUN pip install --no-cache-dir --prefix=/install /src

FROM python:3.15-slim
COPY --from=build /install /usr/local
# ssh is for the route of that name; rsync for shared folders with `fetch:`.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends openssh-client rsync \
    && rm -rf /var/lib/apt/lists/*
# /work must not be empty: Docker gives an empty volume to root when another container has its working folder there.
RUN useradd --uid 1000 --create-home ringgossip \
    && install -d -o ringgossip -g ringgossip -m 755 /var/lib/ringgossip /work /work/checkpoints /work/games
USER 1000
ENV RINGGOSSIP_DATA=/var/lib/ringgossip \
    RINGGOSSIP_DRAIN_SECONDS=@DRAIN@
VOLUME /var/lib/ringgossip /work
EXPOSE 7946/tcp 7946/udp
# On SIGTERM the peer copies its unreplicated data to others, then leaves the cluster.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=30s --timeout=10s --start-period=60s CMD ["ringgossip", "status"]
CMD ["ringgossip", "peer", "--deliver", "models=/work/checkpoints", "--share", "games=/work/games"]
