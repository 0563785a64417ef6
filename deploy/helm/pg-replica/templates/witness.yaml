{{- $labels := include "pg-replica.labels" (list $ "witness") }}
# Without a witness, these objects stay and the StatefulSet is empty. A witness that is being removed keeps its address,
# and `kubectl apply` does not have to prune anything to stop it.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-witness
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-members
  replicas: {{ ternary 1 0 .Values.witness.enabled }}
  # With the default policy, a rollback would wait forever for a pod that the update has broken.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      {{- include "pg-replica.metadata" (list $ "witness" dict) | nindent 6 }}
    spec:
      {{- include "pg-replica.voterPod" . | nindent 6 }}
      containers:
        - name: witness
          resources: {{ toJson .Values.witness.resources }}
          ports:
            - {name: members, containerPort: 7400}
            - {name: http, containerPort: 8008}
          {{- include "pg-replica.voterContainer" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql}
            - {name: temporary, mountPath: /tmp, subPath: tmp}
            - {name: temporary, mountPath: /var/run/postgresql, subPath: socket}
            - {name: members, mountPath: /run/members}
            - {name: secret, mountPath: /run/secrets/cluster}
      volumes:
        - {name: temporary, emptyDir: {}}
        - name: members
          configMap: {name: {{ .Release.Name }}-members}
        {{- include "pg-replica.secretVolume" . | nindent 8 }}
  volumeClaimTemplates:
    {{- include "pg-replica.claim" (list "data" "1Gi" .Values.storage.class) | nindent 4 }}
---
{{ include "pg-replica.memberService" (list $ "witness" (print .Release.Name "-witness-0")) }}
