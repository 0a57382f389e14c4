# For kubectl apply: docs/operations/kubernetes.md. Rendered from chart/ by tests/unit/docker/test_kubernetes.py.
# chart ccd200e4222d0983
---
# Source: raftkv/templates/disruption.yaml
# Machines are drained one by one: the next when the node is ready again elsewhere.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftkv
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: raftkv
      app.kubernetes.io/instance: "raftkv"

---
# Source: raftkv/templates/services.yaml
# For clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: raftkv
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
  ports:
    - {name: redis, port: 7379, targetPort: redis}
    - {name: proxy, port: 10379, targetPort: proxy}
---
# Source: raftkv/templates/services.yaml
# A name for each node. The others need it before the node is ready, because only together they become so.
apiVersion: v1
kind: Service
metadata:
  name: raftkv-nodes
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
  ports:
    - {name: redis, port: 7379, targetPort: redis}
    - {name: peers, port: 17379, targetPort: peers}
    - {name: http, port: 8379, targetPort: http}
---
# Source: raftkv/templates/services.yaml
# The pods that are ready and not terminating. If there are none, a stopping pod does not wait for its restart permit.
apiVersion: v1
kind: Service
metadata:
  name: raftkv-ready
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
  ports:
    - {name: redis, port: 7379, targetPort: redis}
---
# Source: raftkv/templates/services.yaml
# For clients of eventual databases: every pod, because none is ready without a leader (docs/operations/kubernetes.md).
apiVersion: v1
kind: Service
metadata:
  name: raftkv-eventual
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
spec:
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
  ports:
    - {name: redis, port: 7379, targetPort: redis}

---
# Source: raftkv/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftkv
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
spec:
  replicas: 3
  serviceName: raftkv-nodes
  podManagementPolicy: Parallel # no node is ready before a majority runs
  # A restarted pod may lead when the next one stops, so clients' DNS caches must have dropped its old address by then.
  minReadySeconds: 25
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      partition: 0
  selector:
    matchLabels:
      app.kubernetes.io/name: raftkv
      app.kubernetes.io/instance: "raftkv"
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftkv
        app.kubernetes.io/instance: "raftkv"
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8379"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 300
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: raftkv
                    app.kubernetes.io/instance: "raftkv"
      containers:
        - name: raftkv
          image: "raftkv:0.3.0"
          imagePullPolicy: IfNotPresent
          # Who is no founder, or was told to by the file join, waits until it is added to the running cluster.
          # The directory of a removed member can never rejoin, so it is moved aside when the cluster grows again.
          command:
            - sh
            - -c
            - |
              case " $MAINTENANCE " in *" $RAFTKV_NODE_ID "* | *" all "*) exec python /opt/raftkv/image/chart.py idle ;; esac
              if [ -e /var/lib/raftkv/removed ]; then
                (cd /var/lib/raftkv && touch join && { [ ! -e data ] || { rm -rf data.removed && mv data data.removed; }; } && rm removed) || exit
              fi
              case ",$RAFTKV_PEERS" in *",$RAFTKV_NODE_ID="*) ;; *) export RAFTKV_JOIN=yes ;; esac
              if [ -e /var/lib/raftkv/join ]; then export RAFTKV_JOIN=yes; fi
              exec raftkv server
          env:
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: RAFTKV_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: MAINTENANCE, valueFrom: {configMapKeyRef: {name: raftkv-maintenance, key: pods, optional: true}}}
            - {name: RAFTKV_CLUSTER_ID, value: "$(POD_NAMESPACE).raftkv"}
            - {name: RAFTKV_PEERS, value: "raftkv-0=raftkv-0.raftkv-nodes.$(POD_NAMESPACE).svc:17379,raftkv-1=raftkv-1.raftkv-nodes.$(POD_NAMESPACE).svc:17379,raftkv-2=raftkv-2.raftkv-nodes.$(POD_NAMESPACE).svc:17379"}
            - {name: RAFTKV_BOOTSTRAP, value: all}
            - {name: RAFTKV_LISTEN, value: "0.0.0.0:7379"}
            - {name: RAFTKV_PEER_LISTEN, value: "0.0.0.0:17379"}
            - {name: RAFTKV_HTTP_LISTEN, value: "0.0.0.0:8379"}
            - {name: RAFTKV_ADVERTISE, value: "$(RAFTKV_NODE_ID).raftkv-nodes.$(POD_NAMESPACE).svc:7379"}
            - {name: RAFTKV_PEER_ADVERTISE, value: "$(RAFTKV_NODE_ID).raftkv-nodes.$(POD_NAMESPACE).svc:17379"}
            - {name: RAFTKV_PROXY_LISTEN, value: "0.0.0.0:10379"}
            # A folder in the volume: next to it are lost+found of the file system, and the file join.
            - {name: RAFTKV_DATA_DIR, value: /var/lib/raftkv/data}
            - {name: RAFTKV_REQUIREPASS_FILE, value: /etc/raftkv/password}
            - {name: RAFTKV_PEER_SECRET_FILE, value: /etc/raftkv/peer-secret}
            - {name: RAFTKV_MAXMEMORY, value: "40%"}
          ports:
            - {name: redis, containerPort: 7379}
            - {name: peers, containerPort: 17379}
            - {name: http, containerPort: 8379}
            - {name: proxy, containerPort: 10379}
          # On a busy machine, the port can take longer to open than the liveness probe would wait.
          startupProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
            failureThreshold: 300
          # It is 200 while a node loads its data, however long; a long command may keep the answer waiting.
          livenessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 3
            timeoutSeconds: 2
            failureThreshold: 3
          # Waits until the other members have a quorum without this one; then SIGTERM lets a leader hand over.
          lifecycle:
            preStop:
              exec: {command: [sh, -c, "exec python /opt/raftkv/image/chart.py pre-stop >/proc/1/fd/1 2>&1"]}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 250m
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftkv}
            - {name: secret, mountPath: /etc/raftkv, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secret
          secret: {secretName: raftkv, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}

---
# Source: raftkv/templates/jobs.yaml
# Gives autopilot the members, and ends when all are voters and use the current Secret. It is no hook, because Helm runs
# those after the pods are ready, and a new pod is not ready before it is a member. A Job cannot change, so its name does.
apiVersion: batch/v1
kind: Job
metadata:
  name: raftkv-members-1-fa744
  labels:
    app.kubernetes.io/name: raftkv
    app.kubernetes.io/instance: "raftkv"
spec:
  backoffLimit: 20
  template:
    metadata:
      # Not the nodes' labels, or the Services would send clients here.
      labels: {app.kubernetes.io/name: raftkv-members, app.kubernetes.io/instance: "raftkv"}
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 1
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: members
          image: "raftkv:0.3.0"
          imagePullPolicy: IfNotPresent
          command: ["python","/opt/raftkv/image/chart.py"]
          args: ["settle","--replicas=3","--autopilot","raftkv"]
          env:
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: RAFTKV_TLS_CLIENTS, value: "no"}
          resources:
            requests: {cpu: 50m, memory: 96Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secret, mountPath: /etc/raftkv, readOnly: true}
      volumes:
        # Optional, because a hook runs before the upgrade creates the Secret.
        - name: secret
          secret: {secretName: "raftkv", defaultMode: 0440, optional: true}
