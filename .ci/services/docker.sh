# "Run a player in a container" of docs/guides/monitor-and-run-as-a-service.md, with `docker run` and with Compose.
# shellcheck shell=bash source-path=SCRIPTDIR source=common.sh
source /kit/common.sh

show_logs() {
    tail -n 15 /disk/*.log
    docker ps -aq | xargs -rn 1 docker logs --tail 20
}

dockerd --dns 10.77.0.254 >/disk/dockerd.log 2>&1 &
await_service docker info
docker import -c 'ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin' /slim.tar python:3.15-slim
await_service docker run --rm python:3.15-slim true

trainer
at A "ringgossip token -o join.token; $(guide monitor-and-run-as-a-service 'export docker')"
cd /disk/A

claim "the guide builds and starts the image, which gets the model"
HOME=/home/you bash -ec "$(guide monitor-and-run-as-a-service 'docker build')" >/disk/build.log 2>&1
container=$(docker ps -q)
await docker exec "$container" test -s /work/checkpoints/policy.pth
await docker exec "$container" ringgossip status

claim "docker stop hands over the last game"
docker run -d --name play --user 1000 -v work:/work -w /work -v /kit:/kit:ro python:3.15-slim python /kit/selfplay.py run
await at A 'ls games/*/run.db'
docker stop play
docker stop "$container"
[ "$(docker wait "$container")" = 0 ]
await at A 'python /kit/selfplay.py --check run'

claim "under Compose, a program works in /work, and its last game arrives"
cp /kit/selfplay.py .
guide monitor-and-run-as-a-service working_dir: >compose.override.yaml
bash -ec "$(guide monitor-and-run-as-a-service 'docker compose up')"
await at A 'ls games/*/selfplay.db'
docker compose down
await at A 'python /kit/selfplay.py --check selfplay'
