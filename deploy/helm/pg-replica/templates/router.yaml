{{- if .Values.router.replicas }}
{{- $labels := include "pg-replica.labels" (list $ "router") }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-router
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ .Values.router.replicas }}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- $labels | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: router
    spec:
      {{- include "pg-replica.pod" . | nindent 6 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- $labels | nindent 14 }}
      initContainers:
        # Derive the CA certificate here, so that the router container never sees the cluster secret.
        - name: ca
          {{- include "pg-replica.container" . | nindent 10 }}
          command: [sh, -c, pg_replica container --print-ca >/run/ca/ca.crt]
          env:
            - name: CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: {{ include "pg-replica.secret" . | quote }}, key: cluster}
          volumeMounts:
            - {name: ca, mountPath: /run/ca}
      containers:
        - name: router
          {{- include "pg-replica.container" . | nindent 10 }}
          command: [pg_replica, router]
          args:
            # The router discovers any other members from these three, so it needs no restart when the cluster grows.
            - --members={{ slice (include "pg-replica.hosts" . | splitList ",") 0 3 | join "," }}
            - --ca=/run/ca/ca.crt
            - --listen=0.0.0.0:5432
            - --listen-standbys=0.0.0.0:5433
            - --metrics=0.0.0.0:8009
          resources: {{ toJson .Values.router.resources }}
          ports:
            - {name: http, containerPort: 8009}
          readinessProbe:
            tcpSocket: {port: http}
            periodSeconds: 2
          volumeMounts:
            - {name: ca, mountPath: /run/ca}
      volumes:
        - {name: ca, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: primary, port: 5432}
    - {name: standbys, port: 5433}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-router
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
{{- end }}
