# A cluster of three members, and HAProxy, which finds the primary and the replicas. It needs no operator, and no access
# to the Kubernetes API. Create the secrets first, then apply this file:
#
#   kubectl create secret generic db --from-literal=cluster=$(openssl rand -hex 32) --from-literal=password=$(openssl rand -hex 12)
#   kubectl apply --filename kubernetes.yaml
#
# Clients connect to the service db-primary, or to db-replicas for queries that may be a moment old.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
spec:
  serviceName: db-members
  replicas: 3
  # The members need each other to begin.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: db
  template:
    metadata:
      labels:
        app: db
    spec:
      # A primary hands over to a standby before it stops.
      terminationGracePeriodSeconds: 900
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        # Otherwise Kubernetes opens the certificates' keys to the group at every start.
        fsGroupChangePolicy: OnRootMismatch
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app: db
      containers:
        - name: postgres
          image: pg_replica
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          env:
            - name: CLUSTER_MEMBERS
              value: db-0.db-members,db-1.db-members,db-2.db-members
            - name: CLUSTER_SECRET_FILE
              value: /run/secrets/db/cluster
            - name: POSTGRES_PASSWORD_FILE
              value: /run/secrets/db/password
          ports:
            - name: postgres
              containerPort: 5432
            - name: members
              containerPort: 7400
            - name: http
              containerPort: 8008
          # Ready means that the node works, whatever its role. If only the primary were ready, an update would stop
          # after the first pod. There is no liveness probe: a node that cannot go on ends by itself.
          readinessProbe:
            httpGet:
              path: /liveness
              port: http
            periodSeconds: 2
          volumeMounts:
            - name: data
              mountPath: /var/lib/postgresql
            - name: secrets
              mountPath: /run/secrets/db
              readOnly: true
      volumes:
        - name: secrets
          secret:
            secretName: db
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
---
# The names of the members. They have to find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: db-members
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app: db
  ports:
    - name: postgres
      port: 5432
---
# Only members reach each other's nodes. The other ports are open to this namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: db
spec:
  podSelector:
    matchLabels:
      app: db
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app: db
    - from:
        - podSelector: {}
      ports:
        - port: postgres
        - port: http
---
# An update of the Kubernetes nodes takes away one member at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: db
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: db
---
apiVersion: v1
kind: Service
metadata:
  name: db-primary
spec:
  selector:
    app: db-haproxy
  ports:
    - name: postgres
      port: 5432
      targetPort: primary
---
apiVersion: v1
kind: Service
metadata:
  name: db-replicas
spec:
  selector:
    app: db-haproxy
  ports:
    - name: postgres
      port: 5432
      targetPort: replicas
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: db-haproxy
spec:
  replicas: 2
  selector:
    matchLabels:
      app: db-haproxy
  template:
    metadata:
      labels:
        app: db-haproxy
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 99
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: haproxy
          image: haproxy:3.0
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          ports:
            - name: primary
              containerPort: 5000
            - name: replicas
              containerPort: 5001
          readinessProbe:
            tcpSocket:
              port: primary
          volumeMounts:
            - name: configuration
              mountPath: /usr/local/etc/haproxy
      volumes:
        - name: configuration
          configMap:
            name: db-haproxy
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: db-haproxy
data:
  haproxy.cfg: |
    defaults
        mode tcp
        timeout connect 2s
        timeout check 2s
        timeout client 1d
        timeout server 1d

    resolvers cluster
        parse-resolv-conf
        hold valid 1s

    listen primary
        bind :5000
        option httpchk OPTIONS /primary
        http-check expect status 200
        default-server check port 8008 inter 1s fall 2 rise 1 on-marked-down shutdown-sessions resolvers cluster init-addr none
        server db-0 "db-0.db-members.${NAMESPACE}.svc.cluster.local:5432"
        server db-1 "db-1.db-members.${NAMESPACE}.svc.cluster.local:5432"
        server db-2 "db-2.db-members.${NAMESPACE}.svc.cluster.local:5432"

    listen replicas
        bind :5001
        balance leastconn
        option httpchk OPTIONS /replica
        http-check expect status 200
        default-server check port 8008 inter 1s fall 2 rise 1 on-marked-down shutdown-sessions resolvers cluster init-addr none
        server db-0 "db-0.db-members.${NAMESPACE}.svc.cluster.local:5432"
        server db-1 "db-1.db-members.${NAMESPACE}.svc.cluster.local:5432"
        server db-2 "db-2.db-members.${NAMESPACE}.svc.cluster.local:5432"
