{{/* The labels of a component: (list $ "member") */}}
{{- define "pg-replica.labels" -}}
app.kubernetes.io/name: pg-replica
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The host names of the members, separated by commas. Each is the name of a Service. */}}
{{- define "pg-replica.hosts" -}}
{{- range $number := until (int .Values.members) }}
{{- if $number }},{{ end }}{{ $.Release.Name }}-{{ $number }}.{{ $.Release.Namespace }}.svc
{{- end }}
{{- end }}

{{- define "pg-replica.secret" -}}
{{ .Values.existingSecret | default .Release.Name }}
{{- end }}

{{/* Helm would write a large number as 1e+06. */}}
{{- define "pg-replica.text" -}}
{{ if kindIs "float64" . }}{{ toJson . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{/* Common pod settings. Together with pg-replica.container, they meet the `restricted` Pod Security Standard. */}}
{{- define "pg-replica.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 999
  runAsGroup: 999
  fsGroup: 999
  {{- /* Otherwise Kubernetes makes the private keys group-readable on every start. */}}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- end }}

{{- define "pg-replica.container" -}}
image: {{ required "image is missing: specify the pg_replica image, for example with --set image=registry.example.org/pg_replica:17" .Values.image | quote }}
imagePullPolicy: IfNotPresent
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* A per-member volume claim: (list "data" size class) */}}
{{- define "pg-replica.claim" -}}
- metadata:
    name: {{ index . 0 }}
  spec:
    accessModes: [ReadWriteOnce]
    resources:
      requests:
        storage: {{ index . 1 }}
    {{- with index . 2 }}
    storageClassName: {{ quote . }}
    {{- end }}
{{- end }}
