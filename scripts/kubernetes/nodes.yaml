# Three nodes of pgraft without PostgreSQL: kubectl apply --filename=scripts/kubernetes/nodes.yaml
#
# First build the image with scripts/kubernetes/Dockerfile. To see the cluster:
#   kubectl exec pgraft-0 -- pgraft status
#
# When all pods are ready, set PGRAFT_INITIAL_CLUSTER_STATE to existing, and apply this file again. Otherwise
# the others refuse a node that has lost its volume. docs/INSTALL.md has the commands to replace it.
#
# To add a node, set `replicas: 4`, append pgraft-3=pgraft-3.pgraft:7001 to PGRAFT_INITIAL_CLUSTER, set
# PGRAFT_INITIAL_CLUSTER_STATE to existing, and apply this file again. Then run:
#   kubectl exec pgraft-0 -- pgraft member add pgraft-3 pgraft-3.pgraft:7001
#
# Kubernetes starts a node again and again after `pgraft member remove`. So then set `replicas` to a lower number,
# and apply this file again. This stops the pods with the highest numbers.
apiVersion: v1
kind: Service
metadata:
  name: pgraft
spec:
  clusterIP: None # gives each pod a name: pgraft-0.pgraft
  publishNotReadyAddresses: true # the nodes are ready only after they have found each other
  selector:
    app: pgraft
  ports:
    - name: nodes
      port: 7001
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: pgraft
spec:
  maxUnavailable: 1 # the other two are a majority
  selector:
    matchLabels:
      app: pgraft
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: pgraft
spec:
  serviceName: pgraft
  replicas: 3
  podManagementPolicy: Parallel # the first node is ready only when the second one runs
  selector:
    matchLabels:
      app: pgraft
  template:
    metadata:
      labels:
        app: pgraft
    spec:
      topologySpreadConstraints: # no computer gets two nodes, if there are enough computers
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app: pgraft
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: pgraft
          image: pgraft:1.3.0
          command: [pgraft, node]
          env:
            - name: PGRAFT_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: PGRAFT_LISTEN_ADDRESS
              value: 0.0.0.0:7001
            - name: PGRAFT_INITIAL_CLUSTER
              value: pgraft-0=pgraft-0.pgraft:7001,pgraft-1=pgraft-1.pgraft:7001,pgraft-2=pgraft-2.pgraft:7001
            - name: PGRAFT_INITIAL_CLUSTER_STATE
              value: new
            - name: PGRAFT_DATA_DIR
              value: /var/lib/pgraft/data
            - name: PGRAFT_SOCKET # for the other commands of pgraft
              value: /var/lib/pgraft/data/pgraft.sock
          ports:
            - name: nodes
              containerPort: 7001
          # A read needs a majority, and all changes that were committed before it. So an update of this
          # StatefulSet restarts a node only after the previous one has caught up.
          readinessProbe:
            exec:
              command: [pgraft, member, list]
            timeoutSeconds: 6
          startupProbe: # a new member answers only after `pgraft member add`
            exec:
              command: [pgraft, status]
            failureThreshold: 360
            timeoutSeconds: 6
          livenessProbe:
            exec:
              command: [pgraft, status]
            failureThreshold: 6
            timeoutSeconds: 6
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
          volumeMounts:
            - name: data
              mountPath: /var/lib/pgraft
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
