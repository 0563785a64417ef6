{{- $named := pick .Values "mode" "parameters" "hba" (ternary "" "backup" .Values.restore.noBackups) }}
{{- $settings := mergeOverwrite (dict "allow_single_copy" .Values.allowSingleCopy "timing" (dict "failover_timeout_ms" (int .Values.failoverTimeoutMs))) .Values.settings $named }}
{{- $labels := include "pg-replica.labels" (list $ "job") }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}-settings
  labels: {{- $labels | nindent 4 }}
data:
  settings.json: {{ toJson $settings | b64enc }}
  restore.json: {{ pick .Values "backup" | toJson | b64enc }}
{{- /* Each job is a list of name, hooks and script. Restoring or adding a member may take hours. */}}
{{- $check := list "check" "pre-upgrade" "pg_replica can-stop --wait 20" }}
{{- $apply := list "apply" "post-install,post-upgrade,post-rollback" "pg_replica can-stop --wait 86400 && pg_replica config apply /run/settings/settings.json --restart" }}
{{- /* Argo CD never sets IsUpgrade. Without this condition, it would run the check before the first member exists. */}}
{{- range .Release.IsUpgrade | ternary (list $check $apply) (list $apply) }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-{{ index . 0 }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    helm.sh/hook: {{ index . 1 }}
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
    spec:
      {{- include "pg-replica.pod" $ | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: {{ index . 0 }}
          {{- include "pg-replica.container" $ | nindent 10 }}
          command: [sh, -c, {{ index . 2 | quote }}]
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          env:
            - {name: CLUSTER_MEMBERS, value: {{ include "pg-replica.hosts" $ | quote }}}
            - {name: CLUSTER_SECRET_FILE, value: /run/secrets/cluster/cluster}
          volumeMounts:
            - {name: settings, mountPath: /run/settings}
            - {name: secret, mountPath: /run/secrets/cluster}
      volumes:
        - name: settings
          secret: {secretName: {{ $.Release.Name }}-settings, defaultMode: 0440}
        - name: secret
          secret: {secretName: {{ include "pg-replica.secret" $ | quote }}, defaultMode: 0440}
{{- end }}
