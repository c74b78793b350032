# A ringgossip peer under docker compose; `ringgossip export docker` prints its Dockerfile.
#
#   RINGGOSSIP_JOIN=TOKEN docker compose up -d      # `ringgossip token` prints a TOKEN
#
# For a machine that only plays, make the token with `--reads models`.
services:
  ringgossip:
    image: @IMAGE@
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
      - ringgossip:/var/lib/ringgossip

volumes:
  ringgossip: {}
