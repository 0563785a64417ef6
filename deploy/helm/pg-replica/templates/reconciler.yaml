{{- $labels := include "pg-replica.labels" (list $ "reconciler") }}
# Applies the settings and removes the members that have no pod any more. It is ready while the cluster matches the
# values. It does not use the Kubernetes API, and the cluster keeps running and fails over without it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-reconciler
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: 1
  # Two pods with different values would undo each other's changes.
  strategy: {type: Recreate}
  # Restoring a backup or adding a member may take hours.
  progressDeadlineSeconds: 86400
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      {{- include "pg-replica.metadata" (list $ "reconciler" (dict "checksum/values" (toJson .Values | sha256sum))) | nindent 6 }}
    spec:
      {{- include "pg-replica.pod" . | nindent 6 }}
      containers:
        - name: reconciler
          {{- include "pg-replica.container" . | nindent 10 }}
          args: [--reconcile, /run/settings/settings.json]
          resources: {{ toJson .Values.reconciler.resources }}
          readinessProbe:
            httpGet: {path: /readiness, port: 8008}
            periodSeconds: 1
            timeoutSeconds: 3
            # A new setting may block writes, which the members notice within 5 s, and this pod within another 5 s.
            # The pod must also become ready last. Otherwise Helm stops waiting, and fails if a member was restarting.
            successThreshold: 12
          env:
            - {name: CLUSTER_MEMBERS, value: {{ include "pg-replica.hosts" . | quote }}}
            - {name: CLUSTER_WITNESS, value: {{ include "pg-replica.witness" . }}}
            - {name: CLUSTER_SECRET_FILE, value: /run/secrets/cluster/cluster}
          envFrom:
            - configMapRef: {name: {{ .Release.Name }}-restore}
          volumeMounts:
            - {name: settings, mountPath: /run/settings}
            - {name: secret, mountPath: /run/secrets/cluster}
      volumes:
        - name: settings
          secret: {secretName: {{ .Release.Name }}-settings, defaultMode: 0440}
        {{- include "pg-replica.secretVolume" . | nindent 8 }}
