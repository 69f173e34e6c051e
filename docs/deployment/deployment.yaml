# An application in a Deployment, with a node beside it in each pod. One pod at a time is the leader, and runs the job.
#
# These pods get new names all the time, so they cannot be voters. Apply statefulset.yaml first, in the same namespace:
# its pods are the voters and the seeds, and these pods use its Secret. Sidecars need Kubernetes 1.29 or newer.
#
#   kubectl apply -f docs/deployment/deployment.yaml
#   kubectl rollout status deployment web
#   kubectl exec nodosum-0 -- nodosum leases leader
#   kubectl logs --selector app=web --container app --prefix
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 3
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      # The time for the job to exit, and then for the node to leave.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        # All containers of the pod are in this group, which may use the admin socket.
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: nodosum
          # Makes it a sidecar, which starts before the application and stops after it.
          restartPolicy: Always
          image: nodosum:latest
          imagePullPolicy: IfNotPresent
          args: ["run"]
          env:
            - name: NODOSUM_NODE
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - {name: NODOSUM_BIND, value: "[$(POD_IP)]:7946"}
            - {name: NODOSUM_SEED, value: "nodosum:7946"}
            # The same list as in statefulset.yaml.
            - {name: NODOSUM_VOTER, value: "nodosum-0,nodosum-1,nodosum-2"}
            # After the loss of half of the pods or more, the rest stops waiting for them.
            - {name: NODOSUM_GIVE_UP_AFTER, value: 10m}
            - {name: NODOSUM_SECRET_FILE, value: /etc/nodosum/secret}
            # Makes /run/nodosum the node's default directory, in which it opens its socket to the directory's group.
            - {name: XDG_RUNTIME_DIR, value: /run}
          # The application starts only when the node has joined, so an update that cannot join stops at its first pod.
          # There is no readiness probe, because trouble in the cluster should not take the application out of its Service.
          startupProbe:
            exec: {command: [nodosum, wait, --joined, --timeout, 2s]}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 120
          livenessProbe:
            exec: {command: [nodosum, status, -o, name]}
            periodSeconds: 20
            timeoutSeconds: 10
          securityContext:
            runAsUser: 10001
            runAsGroup: 10001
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
      containers:
        - name: app
          # Your image, with the program nodosum in it. Your job follows the `--`.
          image: nodosum:latest
          imagePullPolicy: IfNotPresent
          command: [nodosum, lock, leader, --]
          args: [sh, -c, 'echo "leading with the fencing token $NODOSUM_FENCE"; while :; do sleep 3600 & wait; done']
          env:
            - {name: NODOSUM_ADMIN, value: /run/nodosum/node.sock}
          securityContext:
            # Any user will do.
            runAsUser: 1000
            runAsGroup: 1000
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: run, mountPath: /run/nodosum}
      volumes:
        - {name: run, emptyDir: {medium: Memory}}
        - {name: state, emptyDir: {}}
        - {name: secret, secret: {secretName: nodosum, defaultMode: 0440}}
