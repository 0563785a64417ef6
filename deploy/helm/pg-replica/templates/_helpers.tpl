{{/* The labels of a component: (list $ "member") */}}
{{- define "pg-replica.labels" -}}
app.kubernetes.io/name: pg-replica
app.kubernetes.io/instance: {{ (first .).Release.Name }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* Selects the pods that vote. */}}
{{- define "pg-replica.voters" -}}
matchLabels:
  app.kubernetes.io/name: pg-replica
  app.kubernetes.io/instance: {{ .Release.Name }}
matchExpressions:
  - {key: app.kubernetes.io/component, operator: In, values: [member, witness]}
{{- end }}

{{- define "pg-replica.witness" -}}
{{ .Release.Name }}-witness-0.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The host names of the members, separated by commas. Each is the name of a Service. */}}
{{- define "pg-replica.hosts" -}}
{{- range $number := until (int .Values.members) }}
{{- if $number }},{{ end }}{{ $.Release.Name }}-{{ $number }}.{{ $.Release.Namespace }}.svc
{{- end }}
{{- if .Values.witness.enabled }},{{ include "pg-replica.witness" . }}{{ end }}
{{- end }}

{{/* A generated Secret would be different each time that the chart is rendered, and replace the previous one. */}}
{{- define "pg-replica.secret" -}}
{{ required "existingSecret is missing: run `kubectl create secret generic db --from-literal cluster=$(openssl rand -hex 32) --from-literal password=$(openssl rand -hex 12)`, and add --set existingSecret=db" .Values.existingSecret | quote }}
{{- end }}

{{/* Helm would write a large number as 1e+06. */}}
{{- define "pg-replica.text" -}}
{{ if kindIs "float64" . }}{{ toJson . }}{{ else }}{{ . }}{{ end }}
{{- end }}

{{- define "pg-replica.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (ternary .Release.Name "default" .Values.serviceAccount.create) | quote }}
{{- end }}

{{/* A pod's metadata: (list $ "member" ANNOTATIONS) */}}
{{- define "pg-replica.metadata" -}}
labels: {{ merge (include "pg-replica.labels" (initial .) | fromYaml) (first .).Values.podLabels | toJson }}
annotations: {{ merge (last .) (first .).Values.podAnnotations | toJson }}
{{- end }}

{{/* Common pod settings. Together with pg-replica.container, they meet the `restricted` Pod Security Standard. */}}
{{- define "pg-replica.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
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

{{/* The pod settings that members and the witness share. */}}
{{- define "pg-replica.voterPod" -}}
{{ include "pg-replica.pod" . }}
# Allows time for a primary to switch over before it stops.
terminationGracePeriodSeconds: 900
{{- if eq .Values.spread.nodes "required" }}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: {{- include "pg-replica.voters" . | nindent 10 }}
{{- end }}
topologySpreadConstraints:
  - topologyKey: kubernetes.io/hostname
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: {{- include "pg-replica.voters" . | nindent 6 }}
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
    labelSelector: {{- include "pg-replica.voters" . | nindent 6 }}
{{- end }}

{{/* The container settings that members and the witness share. The last one, `env`, can be continued. */}}
{{- define "pg-replica.voterContainer" -}}
{{ include "pg-replica.container" . }}
# A member is ready once it is safe to stop another one, which paces rolling updates and node drains. There is no
# liveness probe, because pg_replica exits if it cannot continue.
readinessProbe:
  httpGet: {path: /readiness, port: http}
  periodSeconds: 1
  timeoutSeconds: 3
  successThreshold: 2
env:
  - {name: CLUSTER_MEMBERS_FILE, value: /run/members/hosts}
  - {name: CLUSTER_WITNESS, value: {{ include "pg-replica.witness" . }}}
  - {name: CLUSTER_SECRET_FILE, value: /run/secrets/cluster/cluster}
  # Kubernetes deletes a pod even if another member is down, so pg_replica delays its shutdown until that member is back.
  - {name: PG_REPLICA_STOP_WAIT_MS, value: "840000"}
  - name: PG_REPLICA_ZONE
    valueFrom:
      fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
{{- end }}

{{/* The cluster secret without the superuser's password. */}}
{{- define "pg-replica.secretVolume" -}}
- name: secret
  secret:
    secretName: {{ include "pg-replica.secret" . }}
    defaultMode: 0440
    items: [{key: cluster, path: cluster}]
{{- end }}

{{/*
Each member has its own Service to give it a stable address: (list $ "member" "db-0"). A pod's IP address changes on
every start, and DNS could return the old one for up to 30 s. Unready addresses are published because members must reach
each other to become ready.
*/}}
{{- define "pg-replica.memberService" -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ last . }}
  labels: {{- include "pg-replica.labels" (initial .) | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ last . }}
  ports:
    - {name: postgres, port: 5432}
    - {name: members, port: 7400}
    - {name: http, port: 8008}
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
