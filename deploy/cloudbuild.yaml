# Builds a job's image as the deployment's build account, which may write logs to Cloud Logging but to no bucket.
steps:
  - name: gcr.io/cloud-builders/docker
    args: [build, --tag, $_IMAGE, .]
images: [$_IMAGE]
options:
  logging: CLOUD_LOGGING_ONLY
