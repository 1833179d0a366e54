name: Tools
description: Adds Python 3.11, Node.js 22, MinIO and micromamba to PATH. The runner has Java, Maven, Go, Chromium and Docker.
runs:
  using: composite
  steps:
    - id: conda
      uses: mamba-org/setup-micromamba@v3.0.0
      with:
        environment-name: tools
        create-args: --channel conda-forge python=3.11 nodejs=22 minio-server
        init-shell: none
    - run: echo "$TOOLS/bin" >> "$GITHUB_PATH"
      shell: bash
      env:
        TOOLS: ${{ steps.conda.outputs.environment-path }}
