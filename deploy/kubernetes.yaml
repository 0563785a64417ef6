# A cluster of three members, and an example of an application with its router. It needs no operator, and no access
# to the Kubernetes API. Create the secrets, apply this file, and give the routers the cluster's CA certificate:
#
#   kubectl create secret generic db --from-literal=cluster=$(openssl rand -hex 32) --from-literal=password=$(openssl rand -hex 12)
#   kubectl apply --filename kubernetes.yaml
#   kubectl exec db-0 -- cat /var/lib/postgresql/main.pg_replica/state/home/tls/ca.crt > ca.crt
#   kubectl create configmap db-ca --from-file=ca.crt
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
# Put the container `router` and the volume `ca` into the pods of your application. It then reaches the primary at
# localhost:5432, and a standby at localhost:5433.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  selector:
    matchLabels:
      app: app
  template:
    metadata:
      labels:
        app: app
    spec:
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: router
          image: pg_replica
          # It starts before the application and ends after it (Kubernetes 1.29 or newer).
          restartPolicy: Always
          command: [pg_replica, router]
          args:
            - --members=db-0.db-members,db-1.db-members,db-2.db-members
            - --ca=/run/db-ca/ca.crt
            - --listen-standbys=localhost:5433
            - --metrics=0.0.0.0:8009
          securityContext: &restricted
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          startupProbe:
            tcpSocket:
              port: 8009
            periodSeconds: 1
          volumeMounts:
            - name: ca
              mountPath: /run/db-ca
      containers:
        - name: app
          image: pg_replica
          command: [bash, -c, "psql --host=localhost --username=postgres <<<'select now(), inet_server_addr() \\watch 1'"]
          env:
            - name: PGPASSWORD
              valueFrom:
                secretKeyRef:
                  name: db
                  key: password
          securityContext: *restricted
      volumes:
        - name: ca
          configMap:
            name: db-ca
