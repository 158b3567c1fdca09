"""What people type to deploy: the scripts, and the commands of the documents."""
