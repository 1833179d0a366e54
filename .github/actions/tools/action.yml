name: Tools
description: Adds Python, Java, Node.js, micromamba and other programs to PATH. The runner has Maven, Go, Chromium and Docker.
inputs:
  programs:
    description: The other programs, as packages of conda-forge.
    default: minio-server
runs:
  using: composite
  steps:
    - id: conda
      uses: mamba-org/setup-micromamba@v3.2.1
      with:
        environment-name: tools
        create-args: --channel conda-forge python=3.14 openjdk=25 nodejs=26 ${{ inputs.programs }}
        init-shell: none
    - run: echo "$TOOLS/bin" >> "$GITHUB_PATH"
      shell: bash
      env:
        TOOLS: ${{ steps.conda.outputs.environment-path }}
