name: toolchain
description: Puts Python 3.15, GCC 16 and micromamba into PATH. The systems of the runners have older versions.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
      id: conda
      with:
        environment-name: toolchain
        create-args: python=3.15 pip gcc=16 gxx=16
        init-shell: none
    - run: echo "${{ steps.conda.outputs.environment-path }}/bin" >> "$GITHUB_PATH"
      shell: bash
