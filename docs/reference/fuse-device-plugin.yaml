# Offers /dev/fuse to pods as the resource devic.es/fuse, with https://github.com/squat/generic-device-plugin.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: fuse-device-plugin
  namespace: kube-system
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: fuse-device-plugin
  template:
    metadata:
      labels:
        app.kubernetes.io/name: fuse-device-plugin
    spec:
      priorityClassName: system-node-critical
      automountServiceAccountToken: false
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      containers:
        - name: plugin
          # The container is privileged, so pin a digest that you trust.
          image: docker.io/squat/generic-device-plugin:latest
          imagePullPolicy: IfNotPresent
          args:
            - --domain=devic.es
            - '--device={"name": "fuse", "groups": [{"count": 64, "paths": [{"path": "/dev/fuse"}]}]}'
          resources:
            requests:
              cpu: 10m
              memory: 16Mi
            limits:
              memory: 64Mi
          securityContext:
            privileged: true
          volumeMounts:
            - name: plugins
              mountPath: /var/lib/kubelet/device-plugins
            - name: devices
              mountPath: /dev
      volumes:
        - name: plugins
          hostPath:
            path: /var/lib/kubelet/device-plugins
        - name: devices
          hostPath:
            path: /dev
