{{- $releases := include "raftkv.releases" . | fromJsonArray }}
{{- $replicas := int .Values.replicas }}
{{- $options := list (printf "--replicas=%d" $replicas) }}
{{- if include "raftkv.autopilot" . }}{{ $options = append $options "--autopilot" }}{{ end }}
{{- $script := list "python" "/opt/raftkv/image/chart.py" }}
{{- $names := list }}
{{- $addresses := list }}
{{- range $releases }}
{{- $name := include "raftkv.name" (dict "Release" .) }}
{{- $names = append $names $name }}
{{- $addresses = append $addresses (printf "%s-0.%s:7379" $name (include "raftkv.domain" (dict "Release" .))) }}
{{- end }}
{{- if $replicas }}
---
# Refuses an upgrade that would lose a quorum or keys, and removes the members whose pods are about to be deleted.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "raftkv.name" . }}-prepare
  labels: {{- include "raftkv.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  activeDeadlineSeconds: 600
  ttlSecondsAfterFinished: 3600
  {{- include "raftkv.jobPod" (dict "Job" "prepare" "Command" $script "Args" (concat (list "prepare") $options $names) "Root" $) | nindent 2 }}
{{- $upgraded := min (len $names) ((.Values.rollout).shards | default (len $names)) }}
{{- range $name := slice $names 0 $upgraded }}
{{- $pod := include "raftkv.jobPod" (dict "Job" "members" "Command" $script "Args" (concat (list "settle") $options (list $name)) "Root" $) }}
---
# Gives autopilot the members, and ends when all are voters and use the current Secret. It is no hook, because Helm runs
# those after the pods are ready, and a new pod is not ready before it is a member. A Job cannot change, so its name does.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-members-{{ $.Release.Revision }}-{{ sha256sum $pod | trunc 5 }}
  labels: {{- include "raftkv.labels" $ | nindent 4 }}
spec:
  backoffLimit: 20
  {{- $pod | nindent 2 }}
{{- end }}
{{- if rest $releases }}
---
# Adds the shards that are new, and ends when their slots have moved. Repeating it changes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "raftkv.name" . }}-shards-{{ .Release.Revision }}
  labels: {{- include "raftkv.labels" . | nindent 4 }}
spec:
  backoffLimit: 20
  {{- $cli := list "sh" "-c" "REDISCLI_AUTH=$(cat /etc/raftkv/password) exec raftkv \"$@\"" "sh" }}
  {{- $args := concat (list "shards" "add" "--timeout=300" (printf "--address=%s" (first $addresses))) (rest $addresses) }}
  {{- include "raftkv.jobPod" (dict "Job" "shards" "Command" $cli "Args" $args "Root" $) | nindent 2 }}
{{- end }}
{{- end }}
