# A cluster of any size in Kubernetes: a StatefulSet, and a headless Service whose name has the
# addresses of all of them. That name is the only seed; it is looked up again at every try, so that
# nodes that come and go are found.
#
# The image comes from docs/deployment/Dockerfile. Push it where the cluster finds it and put its name below,
# or load it onto the cluster's machines, as `kind load docker-image nodosum` does.
#
# All pods share one secret, and each node is named after its pod: nodosum-0, nodosum-1, ... The first three are the
# voters of leases, so keep at least three replicas. deployment.yaml adds an application that has one leader.
#
#   nodosum secret create --cluster prod | kubectl create secret generic nodosum --from-file=secret=/dev/stdin
#   kubectl apply -f docs/deployment/statefulset.yaml
#   kubectl rollout status statefulset nodosum
#   kubectl scale statefulset nodosum --replicas 10
#   kubectl exec nodosum-0 -- nodosum members
apiVersion: v1
kind: Service
metadata:
  name: nodosum
  labels: {app: nodosum}
spec:
  clusterIP: None
  # A node that is not ready yet is a way in all the same; without this a first start finds nobody.
  publishNotReadyAddresses: true
  selector: {app: nodosum}
  ports:
    - {name: quic, port: 7946, protocol: UDP}
    - {name: gossip, port: 7947, protocol: UDP}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: nodosum
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: nodosum}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: nodosum
spec:
  serviceName: nodosum
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: nodosum}
  template:
    metadata:
      labels: {app: nodosum}
    spec:
      # The loss of one machine must not cost two voters. With fewer than three machines, they share as few as they can.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchExpressions:
              - {key: statefulset.kubernetes.io/pod-name, operator: In, values: [nodosum-0, nodosum-1, nodosum-2]}
      # More than the leave timeout of 5 s.
      terminationGracePeriodSeconds: 15
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        # Without this, every start goes through all files of the volume and opens them to the group.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: nodosum
          image: nodosum:latest
          imagePullPolicy: IfNotPresent
          args: ["run"]
          env:
            # The default is the host name up to its first dot, which the pods of a Deployment may share.
            - name: NODOSUM_NODE
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # In brackets, an address of either family is right.
            - {name: NODOSUM_BIND, value: "[$(POD_IP)]:7946"}
            - {name: NODOSUM_SEED, value: "nodosum:7946"}
            # Every node of the cluster needs the same list.
            - {name: NODOSUM_VOTER, value: "nodosum-0,nodosum-1,nodosum-2"}
            # After the loss of half of the pods or more, the rest stops waiting for them.
            - {name: NODOSUM_GIVE_UP_AFTER, value: 10m}
            - {name: NODOSUM_SECRET_FILE, value: /etc/nodosum/secret}
            # Makes /run/nodosum the node's default directory, in which it opens its socket to the directory's group.
            # So every container of the pod that mounts the volume `run` can use the node.
            - {name: XDG_RUNTIME_DIR, value: /run}
          ports:
            - {name: quic, containerPort: 7946, protocol: UDP}
            - {name: gossip, containerPort: 7947, protocol: UDP}
          readinessProbe:
            # A pod is ready once it has joined, and a voter while it votes and reaches a quorum. So a rolling update
            # keeps the quorum of leases, a bad one stops at its first pod, and the loss of other pods changes nothing.
            exec: {command: [nodosum, wait, --joined, --quorum, --timeout, 2s]}
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            exec: {command: [nodosum, status, -o, name]}
            periodSeconds: 20
            timeoutSeconds: 10
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          resources:
            requests: {cpu: 100m, memory: 64Mi}
            limits: {memory: 512Mi}
          volumeMounts:
            - {name: secret, mountPath: /etc/nodosum, readOnly: true}
            - {name: run, mountPath: /run/nodosum}
            - {name: state, mountPath: /var/lib/nodosum}
      volumes:
        - {name: run, emptyDir: {medium: Memory}}
        # Root owns the file, and the pod's group may read it. A node refuses the default mode, 0644.
        - {name: secret, secret: {secretName: nodosum, defaultMode: 0440}}
  volumeClaimTemplates:
    - metadata: {name: state}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 64Mi}}
