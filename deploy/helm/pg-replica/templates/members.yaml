{{- $labels := include "pg-replica.labels" (list $ "member") }}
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
      {{- include "pg-replica.metadata" (list $ "member" (dict "kubectl.kubernetes.io/default-container" "postgres")) | nindent 6 }}
    spec:
      {{- include "pg-replica.voterPod" . | nindent 6 }}
      serviceAccountName: {{ include "pg-replica.serviceAccount" . }}
      initContainers: {{ toJson .Values.initContainers }}
      containers:
        - name: postgres
          resources: {{ toJson .Values.resources }}
          ports:
            - {name: postgres, containerPort: 5432}
            - {name: members, containerPort: 7400}
            - {name: http, containerPort: 8008}
          {{- include "pg-replica.voterContainer" . | nindent 10 }}
            - {name: POSTGRES_PASSWORD_FILE, value: /run/secrets/cluster/password}
            {{- if .Values.storage.walSize }}
            - {name: POSTGRES_INITDB_WALDIR, value: /var/lib/postgresql-wal}
            {{- end }}
            {{- if .Values.serverCertificateSecret }}
            - {name: PG_REPLICA_POSTGRES_TLS_CA, value: /run/secrets/server/ca.crt}
            - {name: PG_REPLICA_POSTGRES_TLS_CERT, value: /run/secrets/server/tls.crt}
            - {name: PG_REPLICA_POSTGRES_TLS_KEY, value: /run/secrets/server/tls.key}
            {{- end }}
            {{- range $name, $value := .Values.env }}
            - {name: {{ quote $name }}, value: {{ include "pg-replica.text" $value | quote }}}
            {{- end }}
          envFrom:
            - configMapRef: {name: {{ .Release.Name }}-restore}
            {{- with .Values.backupSecret }}
            - secretRef: {name: {{ quote . }}}
            {{- end }}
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
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
        {{- range .Values.sidecars }}
        - {{ toJson . }}
        {{- end }}
      volumes:
        - {name: temporary, emptyDir: {}}
        - {name: shared-memory, emptyDir: {medium: Memory}}
        - name: members
          configMap: {name: {{ .Release.Name }}-members}
        - name: settings
          secret: {secretName: {{ .Release.Name }}-settings, defaultMode: 0440}
        - name: secret
          secret: {secretName: {{ include "pg-replica.secret" . }}, defaultMode: 0440}
        {{- with .Values.serverCertificateSecret }}
        - name: certificate
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.backupClaim }}
        - name: backup
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    {{- include "pg-replica.claim" (list "data" .Values.storage.size .Values.storage.class) | nindent 4 }}
    {{- with .Values.storage.walSize }}
    {{- include "pg-replica.claim" (list "wal" . $.Values.storage.walClass) | nindent 4 }}
    {{- end }}
{{- /* All seven Services always exist, because a member that is scaled away must be reachable until it is removed. */}}
{{- range $number := until 7 }}
---
{{ include "pg-replica.memberService" (list $ "member" (print $.Release.Name "-" $number)) }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector: {{- include "pg-replica.voters" . | nindent 4 }}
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
        - podSelector: {{- include "pg-replica.voters" . | nindent 12 }}
    - from:
        - podSelector:
            matchLabels: {{- include "pg-replica.labels" (list $ "router") | nindent 14 }}
        - podSelector:
            matchLabels: {{- include "pg-replica.labels" (list $ "reconciler") | nindent 14 }}
        {{- toYaml .Values.networkPolicy.clients | nindent 8 }}
      ports: [{port: 5432}, {port: 5433}, {port: 8008}, {port: 8009}]
{{- end }}
