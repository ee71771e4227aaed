# Three PostgreSQL servers that pgraft joins into one cluster. Their tables are not replicated.
#
# First build the image with scripts/kubernetes/Dockerfile. To start the servers:
#   kubectl create secret generic postgresql --from-literal=password=PASSWORD
#   kubectl apply --filename=scripts/kubernetes/postgresql.yaml
#   kubectl exec postgresql-0 -- psql --username=postgres --command='create extension pgraft'
#
# When all pods are ready, set pgraft.initial_cluster_state to existing, and apply this file again. Otherwise
# the others refuse a server that has lost its volume. docs/INSTALL.md has the commands to replace it.
apiVersion: v1
kind: Service
metadata:
  name: postgresql
spec:
  clusterIP: None # gives each pod a name: postgresql-0.postgresql
  publishNotReadyAddresses: true # a node votes while its server still recovers
  selector:
    app: postgresql
  ports:
    - name: postgresql
      port: 5432
    - name: nodes
      port: 7001
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: postgresql
spec:
  maxUnavailable: 1 # the other two are a majority
  selector:
    matchLabels:
      app: postgresql
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: postgresql
spec:
  serviceName: postgresql
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: postgresql
  template:
    metadata:
      labels:
        app: postgresql
    spec:
      topologySpreadConstraints: # no computer gets two servers, if there are enough computers
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app: postgresql
      securityContext: # the account postgres of the image
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: postgresql
          image: postgresql-pgraft:17
          args:
            - postgres
            - --shared_preload_libraries=pgraft
            - --pgraft.name=$(POD_NAME)
            - --pgraft.listen_address=0.0.0.0:7001
            - --pgraft.initial_cluster_state=new
            - --pgraft.initial_cluster=postgresql-0=postgresql-0.postgresql:7001,postgresql-1=postgresql-1.postgresql:7001,postgresql-2=postgresql-2.postgresql:7001
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POSTGRES_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: postgresql
                  key: password
            - name: PGDATA
              value: /var/lib/postgresql/data/server
            - name: PGRAFT_SOCKET # for the program pgraft
              value: /var/lib/postgresql/data/server/pgraft.sock
          ports:
            - name: postgresql
              containerPort: 5432
            - name: nodes
              containerPort: 7001
          readinessProbe:
            exec:
              # An update restarts a server only after the node of the previous one has caught up.
              command:
                - sh
                - -c
                - >-
                  pg_isready --quiet --host=127.0.0.1 --username=postgres &&
                  pgraft member list
            timeoutSeconds: 6
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          resources:
            requests:
              cpu: 500m
              memory: 512Mi
          volumeMounts:
            - name: data
              mountPath: /var/lib/postgresql/data
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
