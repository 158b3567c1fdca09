"""Create a bucket, as Terraform does in a real cloud. Only the SDK of that bucket's cloud is imported."""

import os


def make_bucket(url: str) -> None:
    """Make the bucket at `url` in the emulator that this process's environment names."""
    scheme, _, name = url.partition("://")
    if scheme == "gs":
        from fedbucket.protocol.stores import gcs

        gcs.connect().create_bucket(name, project="emulator")
    elif scheme == "s3":
        import boto3

        boto3.Session().client("s3").create_bucket(Bucket=name)  # the default session keeps an earlier run's secret
    else:  # Azure, where `name` is ACCOUNT/CONTAINER
        from azure.storage.blob import BlobServiceClient

        account = BlobServiceClient.from_connection_string(os.environ["AZURE_STORAGE_CONNECTION_STRING"])
        _, _, container = name.partition("/")
        account.create_container(container)
