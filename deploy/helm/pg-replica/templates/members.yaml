{{- $labels := include "pg-replica.labels" (list $ "member") }}
{{- $restores := not (has .Values.restore.time (list "" "none")) }}
{{- if and $restores (not .Values.backup.repository) }}
{{- fail "restore.time needs a repository: set backup.repository" }}
{{- end }}
{{- if not (dig "requests" "cpu" "" (.Values.resources | default dict)) }}
{{- fail "resources.requests.cpu is missing, so a busy pod on the same node could cause a failover: set it, for example to 1" }}
{{- end }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (print .Release.Name "-members") }}
{{- if and $installed $restores (ne .Values.restore.time (dig "data" "restored" "" $installed)) }}
{{- fail "the cluster already exists, so restore.time would have no effect: unset it, or restore into a new release" }}
{{- end }}
{{- $before := dig "data" "hosts" "" $installed | splitList "," | len }}
{{- if and (lt (int .Values.members) $before) (not .Values.membersWereRemoved) }}
{{- fail (printf "the cluster has %d members, and deleted pods would still count toward its quorum: run `pg_replica members remove` for the highest-numbered members, then set membersWereRemoved=true" $before) }}
{{- end }}
# The member list is mounted as a file, so that the cluster can grow without restarting existing members.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-members
  labels: {{- $labels | nindent 4 }}
data:
  hosts: {{ include "pg-replica.hosts" . }}
  restored: {{ quote .Values.restore.time }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-members
  replicas: {{ .Values.members }}
  # The pods must start together, because no member can become ready on its own.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: postgres
    spec:
      {{- include "pg-replica.pod" . | nindent 6 }}
      # Allows time for a primary to switch over before it stops.
      terminationGracePeriodSeconds: 900
      {{- if eq .Values.spread.nodes "required" }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- $labels | nindent 18 }}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- $labels | nindent 14 }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.spread.zones "required" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector:
            matchLabels: {{- $labels | nindent 14 }}
      containers:
        - name: postgres
          {{- if and $restores .Values.parameters.shared_buffers }}
          # The backup may come from a larger pod.
          args: [postgres, "--shared_buffers={{ include "pg-replica.text" .Values.parameters.shared_buffers }}"]
          {{- end }}
          resources: {{ toJson .Values.resources }}
          ports:
            - {name: postgres, containerPort: 5432}
            - {name: members, containerPort: 7400}
            - {name: http, containerPort: 8008}
          # A member is ready once it is safe to stop another one, which paces rolling updates and node drains. There is
          # no liveness probe, because pg_replica exits if it cannot continue.
          readinessProbe:
            httpGet: {path: /readiness, port: http}
            periodSeconds: 1
            timeoutSeconds: 3
            successThreshold: 2
          {{- include "pg-replica.container" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql}
            - {name: temporary, mountPath: /tmp, subPath: tmp}
            - {name: temporary, mountPath: /var/run/postgresql, subPath: socket}
            - {name: shared-memory, mountPath: /dev/shm}
            - {name: members, mountPath: /run/members}
            - {name: settings, mountPath: /run/settings}
            - {name: secret, mountPath: /run/secrets/cluster}
            {{- if .Values.storage.walSize }}
            - {name: wal, mountPath: /var/lib/postgresql-wal}
            {{- end }}
            {{- if .Values.serverCertificateSecret }}
            - {name: certificate, mountPath: /run/secrets/server}
            {{- end }}
            {{- if .Values.backupClaim }}
            - {name: backup, mountPath: /var/lib/pgbackrest}
            {{- end }}
          {{- with .Values.backupSecret }}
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
            - {name: CLUSTER_SECRET_FILE, value: /run/secrets/cluster/cluster}
            - {name: POSTGRES_PASSWORD_FILE, value: /run/secrets/cluster/password}
            # Kubernetes updates a pod even if another member is down, so pg_replica delays its shutdown until that
            # member is back.
            - {name: PG_REPLICA_STOP_WAIT_MS, value: "840000"}
            # Without restore.time, the first member refuses to create an empty cluster if this repository has backups.
            - {name: CLUSTER_RESTORE_FROM, value: /run/settings/restore.json}
            {{- if .Values.restore.time }}
            - {name: CLUSTER_RESTORE, value: {{ quote .Values.restore.time }}}
            - {name: CLUSTER_RESTORE_STANZA, value: {{ quote .Values.restore.stanza }}}
            - {name: CLUSTER_RESTORE_NO_BACKUPS, value: {{ quote .Values.restore.noBackups }}}
            - {name: CLUSTER_RESTORE_OPTIONS, value: {{ quote .Values.restore.options }}}
            {{- end }}
            - name: PG_REPLICA_ZONE
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            {{- if .Values.serverCertificateSecret }}
            - {name: PG_REPLICA_POSTGRES_TLS_CA, value: /run/secrets/server/ca.crt}
            - {name: PG_REPLICA_POSTGRES_TLS_CERT, value: /run/secrets/server/tls.crt}
            - {name: PG_REPLICA_POSTGRES_TLS_KEY, value: /run/secrets/server/tls.key}
            {{- end }}
      volumes:
        - {name: temporary, emptyDir: {}}
        - {name: shared-memory, emptyDir: {medium: Memory}}
        - name: members
          configMap: {name: {{ .Release.Name }}-members}
        - name: settings
          secret: {secretName: {{ .Release.Name }}-settings, defaultMode: 0440}
        - name: secret
          secret: {secretName: {{ include "pg-replica.secret" . | quote }}, defaultMode: 0440}
        {{- with .Values.serverCertificateSecret }}
        - name: certificate
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.backupClaim }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
  volumeClaimTemplates:
    {{- include "pg-replica.claim" (list "data" .Values.storage.size .Values.storage.class) | nindent 4 }}
    {{- with .Values.storage.walSize }}
    {{- include "pg-replica.claim" (list "wal" . $.Values.storage.walClass) | nindent 4 }}
    {{- end }}
{{- range $number := until (int .Values.members) }}
---
# Each member has its own Service to give it a stable address. A pod's IP address changes on every start, and DNS could
# return the old one for up to 30 s. Unready addresses are published because members must reach each other to become
# ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-{{ $number }}
  labels: {{- $labels | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $.Release.Name }}-{{ $number }}
  ports:
    - {name: postgres, port: 5432}
    - {name: members, port: 7400}
    - {name: http, port: 8008}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
{{- if .Values.networkPolicy.enabled }}
---
# Only members may connect to the Raft port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: pg-replica
      app.kubernetes.io/instance: {{ .Release.Name }}
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- $labels | nindent 14 }}
    - from:
        - podSelector:
            matchLabels: {{- include "pg-replica.labels" (list $ "router") | nindent 14 }}
        - podSelector:
            matchLabels: {{- include "pg-replica.labels" (list $ "job") | nindent 14 }}
        {{- toYaml .Values.networkPolicy.clients | nindent 8 }}
      ports: [{port: 5432}, {port: 5433}, {port: 8008}, {port: 8009}]
{{- end }}
