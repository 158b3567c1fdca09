"""Cloud deployments: function packages, Terraform roots, IAM policies, diagnosis and cost."""
