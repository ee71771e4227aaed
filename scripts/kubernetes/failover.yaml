# A PostgreSQL primary and two standbys with automatic failover. docs/CONTAINERS.md has the commands to use this file.
#
# The service database-primary leads to the primary, and database-standbys to the standbys. Both go through HAProxy,
# which asks each server for its role. So a failover does not need the API of Kubernetes, and no pod has access to it.
apiVersion: v1
kind: Service
metadata:
  name: database
spec:
  clusterIP: None # gives each pod a name: database-0.database
  publishNotReadyAddresses: true # the servers are ready only after they have found each other
  selector:
    app: database
  ports:
    - name: postgresql
      port: 5432
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: database
spec:
  maxUnavailable: 1 # the other two are a majority
  selector:
    matchLabels:
      app: database
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: database
spec:
  serviceName: database
  replicas: 3
  podManagementPolicy: Parallel # the first server is ready only when the others run
  updateStrategy:
    type: OnDelete # a rolling update ignores the disruption budget, and can take a second server while one is down
  selector:
    matchLabels:
      app: database
  template:
    metadata:
      labels:
        app: database
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # their variables can begin with PGRAFT_
      terminationGracePeriodSeconds: 300 # a primary makes a checkpoint and hands over
      topologySpreadConstraints: # no computer gets two servers, if there are enough computers
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels:
              app: database
        - maxSkew: 1 # only a preference, because computers need not have a zone
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: database
      securityContext: # the account postgres of the image
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: postgresql
          image: postgresql-failover:17
          args: [postgres, -c, shared_buffers=128MB]
          env:
            - name: PGRAFT_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: PGRAFT_INITIAL_CLUSTER
              value: database-0=database-0.database:7001,database-1=database-1.database:7001,database-2=database-2.database:7001
            - name: PGRAFT_INITIAL_CLUSTER_STATE
              value: new
            - name: PGRAFT_FAILOVER_AFTER
              value: 5s
            - name: PGRAFT_CERT_FILE
              value: /etc/pgraft/$(PGRAFT_NAME).crt
            - name: PGRAFT_KEY_FILE
              value: /etc/pgraft.key
            - name: PGRAFT_TRUSTED_CA_FILE
              value: /etc/pgraft/ca.crt
            - name: POSTGRES_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: database
                  key: password
          ports:
            - name: postgresql
              containerPort: 5432
            - name: nodes
              containerPort: 7001
            - name: gate
              containerPort: 7002
            - name: health
              containerPort: 8008
          # The primary is ready, and so is a standby that has caught up. Evictions wait for that.
          readinessProbe:
            httpGet:
              path: /readiness?lag=16MB
              port: health
            initialDelaySeconds: 30 # a new pod has a new address, and DNS can give the old one for this time
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe: # also passes during a copy, and without a majority
            httpGet:
              path: /liveness
              port: health
            failureThreshold: 6
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests:
              cpu: 250m
              memory: 512Mi
          volumeMounts:
            - name: data
              mountPath: /var/lib/postgresql/data
            - name: certificates
              mountPath: /etc/pgraft
              readOnly: true
            - name: keys # the container gets only its own key
              subPathExpr: $(PGRAFT_NAME).key
              mountPath: /etc/pgraft.key
              readOnly: true
            - name: sockets
              mountPath: /var/run/postgresql
            - name: temporary
              mountPath: /tmp
            - name: shared-memory # parallel queries need more than the default of 64 MB
              mountPath: /dev/shm
      volumes:
        - name: certificates
          secret:
            secretName: database-certificates
        - name: keys
          secret:
            secretName: database-keys
            defaultMode: 288 # 0440
        - name: sockets
          emptyDir: {}
        - name: temporary
          emptyDir: {}
        - name: shared-memory
          emptyDir:
            medium: Memory
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
---
apiVersion: v1
kind: Service
metadata:
  name: database-primary
spec:
  selector:
    app: database-proxy
  ports:
    - port: 5432
      targetPort: primary
---
apiVersion: v1
kind: Service
metadata:
  name: database-standbys
spec:
  selector:
    app: database-proxy
  ports:
    - port: 5432
      targetPort: standbys
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: database-proxy
data:
  haproxy.cfg: |
    global
        maxconn 2000
    resolvers cluster
        parse-resolv-conf
        accepted_payload_size 8192
        # While DNS fails, the known addresses stay in use.
        hold nx 7d
        hold other 7d
        hold refused 7d
        hold timeout 7d
    defaults
        mode tcp
        option tcpka
        timeout connect 2s
        timeout check 2s
        timeout client 7d
        timeout server 7d
        default-server check port 8008 inter 500ms fall 2 rise 1 on-marked-down shutdown-sessions resolvers cluster init-addr none
    listen primary
        bind :5432
        option httpchk OPTIONS /primary
        server-template server 9 "${SERVERS}:5432"
    listen standbys
        bind :5433
        balance leastconn
        option httpchk OPTIONS /replica?lag=16MB
        server-template server 9 "${SERVERS}:5432"
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: database-proxy
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app: database-proxy
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: database-proxy
spec:
  replicas: 2
  selector:
    matchLabels:
      app: database-proxy
  template:
    metadata:
      labels:
        app: database-proxy
    spec:
      automountServiceAccountToken: false
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: database-proxy
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app: database-proxy
      securityContext:
        runAsNonRoot: true
        runAsUser: 99
        runAsGroup: 99
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: haproxy
          image: haproxy:2.6
          command: [haproxy, -W, -db, -f, /etc/proxy/haproxy.cfg]
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: SERVERS # HAProxy needs the full name
              value: database.$(NAMESPACE).svc.cluster.local
          ports:
            - name: primary
              containerPort: 5432
            - name: standbys
              containerPort: 5433
          readinessProbe:
            tcpSocket:
              port: primary
            initialDelaySeconds: 3 # the first checks of the servers
            periodSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
          volumeMounts:
            - name: configuration
              mountPath: /etc/proxy
              readOnly: true
      volumes:
        - name: configuration
          configMap:
            name: database-proxy
