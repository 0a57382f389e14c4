{{- /* Each shard is a cluster with its own id, so cluster_id lists them in order. */ -}}
{{- $settings := include "raftkv.settings" . | fromJson }}
{{- $backup := .Values.backup | default dict }}
{{- $rollout := .Values.rollout | default dict }}
{{- $zones := .Values.zones | default dict }}
{{- $clusterIds := get $settings "cluster_id" | include "raftkv.text" | splitList "," | compact }}
{{- range $shard, $release := include "raftkv.releases" . | fromJsonArray }}
{{- with dict "Release" $release "Values" $.Values "Chart" $.Chart }}
{{- $installed := include "raftkv.installed" . | fromJson }}
{{- if gt (int $installed.ready) 1 }}
{{- $before := $installed.env.RAFTKV_TLS_PEERS | default "no" | replace "true" "yes" | replace "false" "no" }}
{{- if has (list $before (include "raftkv.tlsMode" (list .Values "peers"))) (list (list "no" "yes") (list "yes" "no")) }}
{{- fail "pods with and without TLS cannot reach each other: first upgrade with tls.secretName set, and with tls.peers and tls.clients set to optional" }}
{{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "raftkv.name" . }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ include "raftkv.name" . }}-nodes
  podManagementPolicy: Parallel # no node is ready before a majority runs
  # A restarted pod may lead when the next one stops, so clients' DNS caches must have dropped its old address by then.
  minReadySeconds: 25
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      partition: {{ if and $rollout.shards (ge $shard (int $rollout.shards)) }}{{ int .Values.replicas }}{{ else }}0{{ end }}
  selector:
    matchLabels: {{- include "raftkv.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raftkv.labels" . | nindent 8 }}
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "8379"
        {{- if include "raftkv.https" . }}
        prometheus.io/scheme: https
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ $rollout.gracePeriodSeconds | default 300 | int }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "raftkv.labels" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "raftkv.labels" . | nindent 20 }}
          {{- end }}
      {{- if $zones.enabled }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{- include "raftkv.labels" . | nindent 14 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: raftkv
          {{- include "raftkv.image" . | nindent 10 }}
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
              {{- if $zones.enabled }}
              {{- range $pod, $zone := $zones.pods }}
              if [ "$RAFTKV_NODE_ID" = {{ squote $pod }} ]; then export RAFTKV_ZONE={{ squote $zone }}; fi
              {{- end }}
              {{- range $place, $zone := $zones.preferred }}
              if [ "$RAFTKV_ZONE" = {{ squote $zone }} ]; then export RAFTKV_LEADER_PRIORITY={{ sub (len $zones.preferred) $place }}; fi
              {{- end }}
              {{- end }}
              exec raftkv server
          env:
            - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: RAFTKV_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: MAINTENANCE, valueFrom: {configMapKeyRef: {name: {{ include "raftkv.name" $ }}-maintenance, key: pods, optional: true}}}
            {{- if lt $shard (len $clusterIds) }}
            - {name: RAFTKV_CLUSTER_ID, value: {{ index $clusterIds $shard | quote }}}
            {{- else }}
            - {name: RAFTKV_CLUSTER_ID, value: "{{ include "raftkv.clusterId" . }}"}
            {{- end }}
            - {name: RAFTKV_PEERS, value: "{{ include "raftkv.founders" . }}"}
            {{- if not (hasKey $settings "bootstrap") }}
            - {name: RAFTKV_BOOTSTRAP, value: all}
            {{- end }}
            {{- if ne $release.Name $.Release.Name }}
            - {name: RAFTKV_SHARD_ONLY, value: "yes"}
            {{- end }}
            {{- if and $zones.enabled (not (hasKey $settings "zone")) }}
            - {name: RAFTKV_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
            {{- end }}
            - {name: RAFTKV_LISTEN, value: "0.0.0.0:7379"}
            - {name: RAFTKV_PEER_LISTEN, value: "0.0.0.0:17379"}
            - {name: RAFTKV_HTTP_LISTEN, value: "0.0.0.0:8379"}
            - {name: RAFTKV_ADVERTISE, value: "$(RAFTKV_NODE_ID).{{ include "raftkv.domain" . }}:7379"}
            - {name: RAFTKV_PEER_ADVERTISE, value: "$(RAFTKV_NODE_ID).{{ include "raftkv.domain" . }}:17379"}
            {{- if .Values.api.enabled }}
            {{- $service := printf "%s.$(POD_NAMESPACE)" (include "raftkv.name" .) }}
            {{- $own := list (include "raftkv.name" .) $service (printf "%s.svc" $service) (printf "%s.svc.cluster.local" $service) }}
            - {name: RAFTKV_API_LISTEN, value: "0.0.0.0:9379"}
            - {name: RAFTKV_API_HOSTS, value: {{ concat $own .Values.api.hosts | join "," | quote }}}
            {{- else if include "raftkv.console" . }}
            - {name: RAFTKV_API_LISTEN, value: "127.0.0.1:9379"}
            {{- end }}
            {{- if include "raftkv.console" . }}
            - {name: RAFTKV_CONSOLE, value: "yes"}
            {{- end }}
            {{- if include "raftkv.proxy" . }}
            - {name: RAFTKV_PROXY_LISTEN, value: "0.0.0.0:10379"}
            {{- end }}
            # A folder in the volume: next to it are lost+found of the file system, and the file join.
            - {name: RAFTKV_DATA_DIR, value: /var/lib/raftkv/data}
            - {name: RAFTKV_REQUIREPASS_FILE, value: /etc/raftkv/password}
            - {name: RAFTKV_PEER_SECRET_FILE, value: /etc/raftkv/peer-secret}
            {{- if .Values.tls.secretName }}
            - {name: RAFTKV_TLS_CERT_FILE, value: /etc/raftkv-tls/tls.crt}
            - {name: RAFTKV_TLS_KEY_FILE, value: /etc/raftkv-tls/tls.key}
            - {name: RAFTKV_TLS_CA_CERT_FILE, value: /etc/raftkv-tls/ca.crt}
            - {name: RAFTKV_TLS_PEER_DOMAIN, value: "{{ include "raftkv.domain" $ }}"}
            - {name: RAFTKV_TLS_CLIENTS, value: "{{ .Values.tls.clients }}"}
            - {name: RAFTKV_TLS_PEERS, value: "{{ .Values.tls.peers }}"}
            - {name: RAFTKV_TLS_HTTP, value: "{{ include "raftkv.tlsMode" (list .Values "http") }}"}
            {{- end }}
            {{- if eq (include "raftkv.tlsMode" (list .Values "clients")) "yes" }}
            # For the CLI in this pod, which must use a name that the certificate has.
            - {name: RAFTKV_HOST, value: "$(RAFTKV_NODE_ID).{{ include "raftkv.domain" . }}"}
            {{- include "raftkv.cliTls" . | nindent 12 }}
            {{- end }}
            {{- /* An installed release may already hold more data than that, so it keeps running without a limit. */}}
            {{- if and ((.Values.resources).limits).memory (not (hasKey $settings "maxmemory")) (or (not $installed) ($installed.env).RAFTKV_MAXMEMORY) }}
            - {name: RAFTKV_MAXMEMORY, value: "40%"}
            {{- end }}
            {{- if $backup.to }}
            {{- $implied := dict "backup_to" $backup.to "backup_interval_s" $backup.intervalSeconds "backup_keep" $backup.keep "backup_recipients" $backup.recipients "archive_dir" (ternary $backup.to "" (eq (toString $backup.archive) "true")) }}
            {{- range $name, $value := $implied }}
            {{- if and $value (not (hasKey $settings $name)) }}
            - {name: RAFTKV_{{ upper $name }}, value: {{ include "raftkv.text" $value | quote }}}
            {{- end }}
            {{- end }}
            {{- end }}
            {{- range $name, $value := .Values.settings }}
            {{- $name = replace "-" "_" $name }}
            {{- /* Eventual databases exist only on shard 0. */}}
            {{- if not (or (kindIs "invalid" $value) (eq $name "cluster_id") (and (eq $name "eventual") (ne $release.Name $.Release.Name))) }}
            - name: RAFTKV_{{ upper $name }}
              {{- if has $name (list "requirepass" "admin_password" "peer_secret") }}
              value: {{ include "raftkv.password" $value }}
              {{- else if and (eq $name "tls_auth_clients_user") (eq (toString $value) "false") }}
              value: "off"
              {{- else }}
              value: {{ include "raftkv.text" $value | quote }}
              {{- end }}
            {{- end }}
            {{- end }}
          {{- with $backup.secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: redis, containerPort: 7379}
            - {name: peers, containerPort: 17379}
            - {name: http, containerPort: 8379}
            {{- if .Values.api.enabled }}
            - {name: api, containerPort: 9379}
            {{- end }}
            {{- if include "raftkv.proxy" . }}
            - {name: proxy, containerPort: 10379}
            {{- end }}
          # On a busy machine, the port can take longer to open than the liveness probe would wait.
          startupProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
            failureThreshold: 300
          # It is 200 while a node loads its data, however long; a long command may keep the answer waiting.
          livenessProbe:
            httpGet: {path: /health, port: http{{ if include "raftkv.https" . }}, scheme: HTTPS{{ end }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          readinessProbe:
            httpGet: {path: /ready, port: http{{ if include "raftkv.https" . }}, scheme: HTTPS{{ end }}}
            periodSeconds: 3
            timeoutSeconds: 2
            failureThreshold: 3
          # Waits until the other members have a quorum without this one; then SIGTERM lets a leader hand over.
          lifecycle:
            preStop:
              exec: {command: [sh, -c, "exec python /opt/raftkv/image/chart.py pre-stop >/proc/1/fd/1 2>&1"]}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftkv}
            - {name: secret, mountPath: /etc/raftkv, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /etc/raftkv-tls, readOnly: true}
            {{- end }}
      volumes:
        {{- with .Values.tls.secretName }}
        - name: tls
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        - name: secret
          secret: {secretName: {{ include "raftkv.secret" $ }}, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          {{- /* Kubernetes refuses to change a claim template. */}}
          requests: {storage: {{ $installed.size | default .Values.storage.size }}}
{{- end }}
{{- end }}
