{{- if and .Values.restore.time (not .Values.backup.repository) }}
{{- fail "restore.time needs a repository: set backup.repository" }}
{{- end }}
{{- if not (dig "requests" "cpu" "" (.Values.resources | default dict)) }}
{{- fail "resources.requests.cpu is missing, so a busy pod on the same node could cause a failover: set it, for example to 1" }}
{{- end }}
{{- if ne (eq (mod .Values.members 2) 0) .Values.witness.enabled }}
{{- fail "the number of voters must be odd: set members to 3, 5 or 7, or to 2, 4 or 6 with witness.enabled=true" }}
{{- end }}
{{- $labels := include "pg-replica.labels" (list $ "member") }}
{{- $named := pick .Values "mode" "parameters" "hba" (ternary "" "backup" .Values.restore.noBackups) }}
{{- $settings := mergeOverwrite (dict "allow_single_copy" .Values.allowSingleCopy "timing" (dict "failover_timeout_ms" (int .Values.failoverTimeoutMs))) .Values.settings $named }}
# The member list is mounted as a file, so that the cluster can grow without restarting existing members.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-members
  labels: {{- $labels | nindent 4 }}
data:
  hosts: {{ include "pg-replica.hosts" . }}
---
# These variables are not part of the StatefulSet, which cannot update its first pod while the others are not ready. A
# container reads them again whenever it starts, so a restore that has failed can be corrected.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-restore
  labels: {{- $labels | nindent 4 }}
data:
  CLUSTER_RESTORE: {{ quote .Values.restore.time }}
  CLUSTER_RESTORE_FROM: /run/settings/restore.json
  CLUSTER_RESTORE_STANZA: {{ quote .Values.restore.stanza }}
  CLUSTER_RESTORE_IGNORE_STANZAS: {{ join "," .Values.restore.ignoreStanzas | quote }}
  CLUSTER_RESTORE_NO_BACKUPS: {{ quote .Values.restore.noBackups }}
  CLUSTER_RESTORE_OPTIONS: {{ quote .Values.restore.options }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-settings
  labels: {{- $labels | nindent 4 }}
data:
  settings.json: {{ toJson $settings | b64enc }}
  {{- /* The backup may come from a larger pod. */}}
  restore.json: {{ dict "backup" .Values.backup "parameters" (pick .Values.parameters "shared_buffers") | toJson | b64enc }}
{{- if .Values.serviceAccount.create }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "pg-replica.serviceAccount" . }}
  labels: {{- $labels | nindent 4 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
automountServiceAccountToken: false
{{- end }}
