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
      {{- include "pg-replica.metadata" (list $ "router" (dict "kubectl.kubernetes.io/default-container" "router")) | nindent 6 }}
    spec:
      {{- include "pg-replica.pod" . | nindent 6 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          # Disregard the pods that an update is replacing, so that the new ones end up on different nodes.
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {{- $labels | nindent 14 }}
      initContainers:
        # Derive the CA certificate here, so that the router container never sees the cluster secret.
        - name: ca
          {{- include "pg-replica.container" . | nindent 10 }}
          command: [sh, -c, pg_replica container --print-ca >/run/ca/ca.crt]
          resources: {{ toJson .Values.router.resources }}
          env:
            - name: CLUSTER_SECRET
              valueFrom:
                secretKeyRef: {name: {{ include "pg-replica.secret" . }}, key: cluster}
          volumeMounts:
            - {name: ca, mountPath: /run/ca}
      containers:
        - name: router
          {{- include "pg-replica.container" . | nindent 10 }}
          command: [pg_replica, router]
          args:
            # The router discovers the other members from the first three, so it needs no restart when the cluster grows.
            - --members={{ slice (include "pg-replica.hosts" . | splitList ",") 0 (min .Values.members 3) | join "," }}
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
          # Keep accepting connections until every node has taken this pod out of the Service.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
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
  annotations: {{ toJson .Values.service.annotations }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- if semverCompare ">=1.34.0-0" .Capabilities.KubeVersion.Version }}
  # Kubernetes keeps sending connections to the router on a lost node for about 45 s. A client that has a router on its
  # own node is not affected.
  trafficDistribution: PreferSameNode
  {{- end }}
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
