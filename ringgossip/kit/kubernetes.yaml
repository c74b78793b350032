# Ringgossip peers in Kubernetes. `ringgossip export docker` prints the Dockerfile of their image.
#
# Create a token whose first seed is pod 0 or a peer outside Kubernetes, then start the pods:
#
#   ringgossip token --names 'k8s-*' --expires 90d --seeds ringgossip-0.ringgossip:7946 -o token
#   kubectl create secret generic ringgossip --from-file=token
#   kubectl apply -f kubernetes.yaml
#
# Add your program as a second container, with the same mount at /work. It finds models in /work/checkpoints,
# and writes games to /work/games. Then move the peer to `initContainers:`, with `restartPolicy: Always`
# (Kubernetes 1.29 or later), so that it stops after your program and still sends the last games.
# Both share one grace period, and the peer is signalled only after your program has ended. So add the time that
# your program needs to `terminationGracePeriodSeconds`, and make sure that it ends at SIGTERM: if it uses up
# the whole period, the peer is killed without a drain.
#
# These pods hold copies for each other, so they read everything. Add `--reads models` for pods that only play.
#
# A pod that has joined keeps its credentials on its volume. Before the token ends, run `ringgossip extend`,
# or put a new token into the secret: the pods take it without a restart.
apiVersion: v1
kind: Service
metadata:
  name: ringgossip
  labels: {app.kubernetes.io/name: ringgossip}
spec:
  # Headless service: each pod is reachable by its DNS name, even before it is ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: ringgossip}
  ports:
    - {name: peer, port: 7946, protocol: TCP}
    - {name: peer-udp, port: 7946, protocol: UDP}
    - {name: status, port: 8790, protocol: TCP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringgossip
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: ringgossip}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringgossip
  labels: {app.kubernetes.io/name: ringgossip}
spec:
  serviceName: ringgossip
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: ringgossip}
  template:
    metadata:
      labels: {app.kubernetes.io/name: ringgossip}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8790"
    spec:
      # Longer than the drain, so that data held by only one pod is copied before the pod stops.
      terminationGracePeriodSeconds: @STOP@
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Spread the pods over machines: copies on the same machine are lost together.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: ringgossip}
      containers:
        - name: peer
          image: @IMAGE@
          command: ["ringgossip", "peer", "--deliver", "models=/work/checkpoints", "--share", "games=/work/games"]
          env:
            - {name: RINGGOSSIP_JOIN, value: "@/etc/ringgossip/token"}
            - {name: RINGGOSSIP_DATA, value: /var/lib/ringgossip}
            - {name: RINGGOSSIP_DRAIN_SECONDS, value: "@DRAIN@"}
            # The network gets only /health and /metrics. For all pages: kubectl port-forward ringgossip-0 8790
            - {name: RINGGOSSIP_STATUS, value: "0.0.0.0:8790"}
          ports:
            - {name: peer, containerPort: 7946, protocol: TCP}
            - {name: peer-udp, containerPort: 7946, protocol: UDP}
            - {name: status, containerPort: 8790, protocol: TCP}
          # After a crash the peer first scans its data folder. As a sidecar, it starts before your program.
          startupProbe:
            httpGet: {path: /status, port: status}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 300
          # Ready while the peer can do its work; restarted only if it stops responding.
          readinessProbe:
            httpGet: {path: /health, port: status}
            periodSeconds: 10
          livenessProbe:
            httpGet: {path: /status, port: status}
            periodSeconds: 30
            timeoutSeconds: 10
            failureThreshold: 5
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/ringgossip}
            - {name: data, mountPath: /work, subPath: work}
            - {name: token, mountPath: /etc/ringgossip, readOnly: true}
            - {name: scratch, mountPath: /tmp}
      volumes:
        - name: token
          secret: {secretName: ringgossip, defaultMode: 0440}
        - name: scratch
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
