# For Kubeflow's training-operator v1, which sets TF_CONFIG.
apiVersion: kubeflow.org/v1
kind: TFJob
metadata:
  name: digits
spec:
  runPolicy:
    # A TFJob restarts a container after any status, including 70. This limits all restarts together.
    backoffLimit: 6
  tfReplicaSpecs:
    Worker:
      replicas: 3
      restartPolicy: OnFailure
      template:
        spec:
          # Time to save a checkpoint after SIGTERM; more than `grace_seconds` of BackupAndRestore.
          terminationGracePeriodSeconds: 40
          containers:
            - name: tensorflow
              image: registry.example/digits
              command: [python, examples/train_mnist.py, --timeout_seconds=1200]
              env:
                # Tells the workers that a failed one is restarted.
                - {name: TF_SYNCDIST_RESTARTS_LEFT, value: "1"}
                - {name: PYTHONHASHSEED, value: "0"}
                - {name: TF_SYNCDIST_TLS_CERT, value: /run/secrets/digits/tls.crt}
                - {name: TF_SYNCDIST_TLS_KEY, value: /run/secrets/digits/tls.key}
                - {name: TF_SYNCDIST_TLS_CA, value: /run/secrets/digits/tls.crt}
                - {name: TF_SYNCDIST_STATUS_PORT, value: "8080"}
                # How long workers wait for a late pod before they fail.
                - {name: TF_SYNCDIST_CONNECT_TIMEOUT_SECONDS, value: "1200"}
              volumeMounts:
                - {name: certificate, mountPath: /run/secrets/digits, readOnly: true}
              # There is no readinessProbe: the workers find each other only while they are ready.
              livenessProbe:
                httpGet: {path: /healthz, port: 8080, scheme: HTTPS}
                # Longer than the program takes until it creates the strategy.
                initialDelaySeconds: 120
                # A worker that has used up its CPU limit answers late.
                timeoutSeconds: 5
          volumes:
            - name: certificate
              secret: {secretName: digits}
