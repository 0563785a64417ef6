{{- if .Values.monitoring.enabled }}
{{- if not (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1") }}
{{- fail "monitoring.enabled needs the Prometheus Operator: install it, or configure Prometheus to scrape /metrics on port 8008 of each member" }}
{{- end }}
{{- $scope := print .Release.Namespace "/" .Release.Name }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector: {{- include "pg-replica.voters" . | nindent 4 }}
  podMetricsEndpoints:
    - port: http
      # The alerts expect this job name and a unique scope for each cluster.
      relabelings:
        - {action: replace, targetLabel: job, replacement: pg_replica}
      metricRelabelings:
        - {action: replace, targetLabel: scope, replacement: {{ $scope }}}
{{- if .Values.router.replicas }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}-router
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector:
    matchLabels: {{- include "pg-replica.labels" (list $ "router") | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      relabelings:
        - {action: replace, targetLabel: job, replacement: pg_replica_router}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
{{- $rules := .Files.Get "alerts.yml" }}
{{- $rules = replace "file:///usr/share/doc/pg-replica/manual/docs/on-call/health-checks.html" .Values.monitoring.runbookUrl $rules }}
{{- $rules = regexReplaceAll "Check the host, and run `journalctl .*` on it" $rules "Run `kubectl describe pod` and `kubectl logs` for its pod" }}
spec: {{- fromYaml $rules | toYaml | nindent 2 }}
{{- end }}
