# A ringgossip peer under docker compose; `ringgossip export docker` prints its Dockerfile.
#
#   RINGGOSSIP_JOIN=TOKEN docker compose up -d      # `ringgossip token` prints a TOKEN
#
# For a machine that only plays, make the token with `--reads models`.
#
# Add your program as a second service, with `user: "1000"` and the volume `work`. It finds models in
# /work/checkpoints, and writes games to /work/games. Give it `depends_on: [ringgossip]`, so that it stops first
# and the peer still sends its last games.
services:
  ringgossip:
    image: @IMAGE@
    command: ["ringgossip", "peer", "--deliver", "models=/work/checkpoints", "--share", "games=/work/games"]
    init: true
    # Other nodes reach this peer at the host's address.
    network_mode: host
    restart: unless-stopped
    # Longer than the drain, so that data held only by this node is copied before the container stops.
    stop_grace_period: @STOP@s
    environment:
      RINGGOSSIP_JOIN: ${RINGGOSSIP_JOIN:-}
      RINGGOSSIP_DRAIN_SECONDS: "@DRAIN@"
      RINGGOSSIP_STATUS: 127.0.0.1:8790
    volumes:
      # The data folder. Without it, a new container is a new node, and sends its games again.
      - ringgossip:/var/lib/ringgossip
      - work:/work

volumes:
  ringgossip: {}
  work: {}
