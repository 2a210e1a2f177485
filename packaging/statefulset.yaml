# A cluster in the namespace "tercet". It needs the Secret and the ConfigMap that
# docs/statefulset.md creates.
apiVersion: v1
kind: Service
metadata:
  name: members
  namespace: tercet
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # a pod is ready only after its peers have reached it
  selector:
    app.kubernetes.io/name: tercet
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
apiVersion: v1
kind: Service
metadata:
  name: clients
  namespace: tercet
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: tercet
  ports:
    - {name: client, port: 2379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tercet
  namespace: tercet
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: tercet
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tercet
  namespace: tercet
spec:
  # "replicas" is absent, so that applying this file again does not change the size of the cluster.
  serviceName: members
  podManagementPolicy: Parallel  # a member needs its peers to start
  minReadySeconds: 30  # a rolling update waits until cached DNS records have expired
  selector:
    matchLabels:
      app.kubernetes.io/name: tercet
  template:
    metadata:
      labels:
        app.kubernetes.io/name: tercet
      annotations:
        kubectl.kubernetes.io/default-container: tercet
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch  # by default, each new pod makes all data group-writable
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: tercet
      initContainers:
        # If the ConfigMap sets MAINTENANCE, a new pod stays here, with its volume but without a member.
        - name: maintenance
          image: &image tercet
          command: [sh, -c, 'if [ "$MAINTENANCE" ]; then trap "exit 1" TERM; sleep infinity & wait; fi']
          envFrom:
            - configMapRef: {name: tercet}
          securityContext: &restricted
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: data, mountPath: /var/lib/tercet}
            - {name: tls, mountPath: /etc/tercet, readOnly: true}
      containers:
        - name: tercet
          image: *image
          command:
            - tercet
            - --name=$(POD_NAME)
            - --data-dir=/var/lib/tercet/data
            - --auto-compaction-retention=1h
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --cert-file=/etc/tercet/member.crt
            - --key-file=/etc/tercet/member.key
            - --trusted-ca-file=/etc/tercet/ca.crt
            - --client-cert-auth
            - --peer-cert-file=/etc/tercet/member.crt
            - --peer-key-file=/etc/tercet/member.key
            - --peer-trusted-ca-file=/etc/tercet/ca.crt
            - --peer-client-cert-auth
            # DNS records lag behind a pod's address, so peers check its certificate's CN instead.
            - --peer-skip-client-san-verification
            - --peer-cert-allowed-cn=member
          envFrom:
            - configMapRef: {name: tercet}  # ETCD_PEERS
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: DOMAIN, value: members.tercet.svc.cluster.local}
            # For "kubectl exec POD -- tercetctl".
            - {name: ETCDCTL_ENDPOINTS, value: "https://$(POD_NAME).$(DOMAIN):2379"}
            - {name: ETCDCTL_CACERT, value: /etc/tercet/ca.crt}
            - {name: ETCDCTL_CERT, value: /etc/tercet/member.crt}
            - {name: ETCDCTL_KEY, value: /etc/tercet/member.key}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
          startupProbe:
            httpGet: {path: /livez, port: 2381}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: 2381}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: 2381}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext: *restricted
          volumeMounts: *mounts
      volumes:
        - name: tls
          secret: {secretName: tercet-tls, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 8Gi}
