{{- if not .Values.existingSecret }}
{{- $before := (lookup "v1" "Secret" .Release.Namespace .Release.Name).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "pg-replica.labels" (list $ "member") | nindent 4 }}
  annotations:
    # The volumes outlive the release, and the database on them still uses this password.
    helm.sh/resource-policy: keep
data:
  cluster: {{ $before.cluster | default (randAlphaNum 64 | b64enc) }}
  password: {{ $before.password | default (randAlphaNum 24 | b64enc) }}
{{- end }}
