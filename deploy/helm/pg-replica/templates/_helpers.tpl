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

{{/* What all pods have. With the next one, it satisfies the Pod Security level `restricted`. */}}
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
  {{- /* Otherwise Kubernetes opens the certificates' keys to the group at every start. */}}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- end }}

{{- define "pg-replica.container" -}}
image: {{ required "image is missing: name the image of pg_replica, as in --set image=registry.example.org/pg_replica:17" .Values.image | quote }}
imagePullPolicy: IfNotPresent
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* A volume of each member: (list "data" size class) */}}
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
