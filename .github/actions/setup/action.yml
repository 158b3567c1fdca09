name: Set up
description: Install Python, Node, MariaDB and the programs of `make tools`. The runner's image has Chrome and gcloud.
runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version-file: .python-version
        cache: pip
        cache-dependency-path: constraints.txt
    - uses: actions/setup-node@v4
      with:
        node-version: "26"
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - shell: bash
      run: |
        sudo apt-get update -qq
        sudo apt-get install -qq -y --no-install-recommends mariadb-server-core mariadb-client-core poppler-utils
        make tools
        echo "$PWD/.cache/tools/bin" >> "$GITHUB_PATH"
