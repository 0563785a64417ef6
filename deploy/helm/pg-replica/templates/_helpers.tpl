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

{{/* What the containers of a member share. The variables come last, so that a container can add its own. */}}
{{- define "pg-replica.member" -}}
{{ include "pg-replica.container" . }}
volumeMounts:
  - {name: data, mountPath: /var/lib/postgresql}
  - {name: temporary, mountPath: /tmp, subPath: tmp}
  - {name: temporary, mountPath: /var/run/postgresql, subPath: socket}
  - {name: shared-memory, mountPath: /dev/shm}
  - {name: members, mountPath: /run/members}
  - {name: secret, mountPath: /run/secrets/cluster}
  {{- if .Values.storage.walSize }}
  - {name: wal, mountPath: /var/lib/postgresql-wal}
  {{- end }}
  {{- if .Values.serverCertificateSecret }}
  - {name: certificate, mountPath: /run/secrets/server}
  {{- end }}
  {{- if .Values.backup.claim }}
  - {name: backup, mountPath: /var/lib/pgbackrest}
  {{- end }}
{{- with .Values.backup.secret }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
env:
  - {name: CLUSTER_MEMBERS_FILE, value: /run/members/hosts}
  {{- if .Values.storage.walSize }}
  - {name: POSTGRES_INITDB_WALDIR, value: /var/lib/postgresql-wal}
  {{- end }}
  {{- range $name, $value := .Values.env }}
  - {name: {{ quote $name }}, value: {{ include "pg-replica.text" $value | quote }}}
  {{- end }}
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
