# Two pods that stay, and a Deployment of any size whose pods join them.
apiVersion: v1
kind: Service
metadata:
  name: digits
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: digits}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: digits
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  successPolicy:
    rules: [{succeededIndexes: "0"}]
  # Each worker has its own restarts, so one that keeps failing does not end the others.
  backoffLimitPerIndex: 30
  podFailurePolicy:
    rules:
      # Worker 0 reports that the job has failed, which no restart would change.
      - action: FailJob
        onExitCodes: {containerName: worker, operator: In, values: [70]}
      # An eviction costs no restart, but doubles the delay of the pod's replacement, up to 600 s.
      # Both timeouts below must exceed that delay plus the script's startup time.
      - action: Ignore
        onPodConditions: [{type: DisruptionTarget, status: "True"}]
  template:
    metadata:
      labels: {app: digits}
    spec:
      subdomain: digits
      # The Job replaces a failed pod.
      restartPolicy: Never
      # Time to save a checkpoint after SIGTERM; more than `grace_seconds` of BackupAndRestore.
      terminationGracePeriodSeconds: 40
      containers:
        - name: worker
          image: registry.example/digits
          command: [python, examples/train_mnist.py, --min_workers=1, --max_workers=16, --timeout_seconds=1200]
          env:
            # Restarted pods resume from this Job's backups. A new Job has a new ID.
            - name: TF_SYNCDIST_RUN_ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['batch.kubernetes.io/controller-uid']"}
            - name: INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
            - name: TF_CONFIG
              value: |
                {"cluster": {"worker": ["digits-0.digits.default.svc:2222",
                                        "digits-1.digits.default.svc:2222"]},
                 "task": {"type": "worker", "index": $(INDEX)}}
            # Tells the workers that a failed one is restarted.
            - {name: TF_SYNCDIST_RESTARTS_LEFT, value: "1"}
            - {name: PYTHONHASHSEED, value: "0"}
            - {name: TF_SYNCDIST_TLS_CERT, value: /run/secrets/digits/tls.crt}
            - {name: TF_SYNCDIST_TLS_KEY, value: /run/secrets/digits/tls.key}
            - {name: TF_SYNCDIST_TLS_CA, value: /run/secrets/digits/tls.crt}
            - {name: TF_SYNCDIST_STATUS_PORT, value: "8080"}
            # How long workers wait for the pod with index 0 before they fail.
            - {name: TF_SYNCDIST_CONNECT_TIMEOUT_SECONDS, value: "1200"}
          volumeMounts:
            - {name: certificate, mountPath: /run/secrets/digits, readOnly: true}
          livenessProbe:
            httpGet: {path: /healthz, port: 8080, scheme: HTTPS}
            # Longer than the program takes until it creates the strategy.
            initialDelaySeconds: 120
            # A worker that has used up its CPU limit answers late.
            timeoutSeconds: 5
      volumes:
        - name: certificate
          secret: {secretName: digits}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: digits-more
spec:
  replicas: 2
  selector:
    matchLabels: {app: digits-more}
  template:
    metadata:
      labels: {app: digits-more}
    spec:
      containers:
        - name: worker
          image: registry.example/digits
          # A Deployment restarts containers that exit, so this one idles after training.
          command:
            - sh
            - -c
            - |
              trap 'kill $!; wait; exit 143' TERM
              "$@" & wait $! || exit
              sleep infinity & wait
            - worker
          args: [python, examples/train_mnist.py, --min_workers=1, --max_workers=16, --timeout_seconds=1200]
          # An autoscaler compares what a pod uses with what it requests.
          resources:
            requests: {cpu: "1"}
          env:
            # The service's name, which stands for both pods of the job.
            - {name: TF_SYNCDIST_JOIN, value: "digits.default.svc:2222"}
            # Tells the workers that a failed one is restarted.
            - {name: TF_SYNCDIST_RESTARTS_LEFT, value: "1"}
            - {name: PYTHONHASHSEED, value: "0"}
            - {name: TF_SYNCDIST_TLS_CERT, value: /run/secrets/digits/tls.crt}
            - {name: TF_SYNCDIST_TLS_KEY, value: /run/secrets/digits/tls.key}
            - {name: TF_SYNCDIST_TLS_CA, value: /run/secrets/digits/tls.crt}
          volumeMounts:
            - {name: certificate, mountPath: /run/secrets/digits, readOnly: true}
      volumes:
        - name: certificate
          secret: {secretName: digits}
