# The hooks use the tools of your environment (see CONTRIBUTING.md), so their versions are those of the gate.
exclude: ^tests/releases/
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: ruff check --fix
        language: system
        types_or: [python, pyi] # also finds scripts by their first line
      - id: ruff-format
        name: ruff format
        entry: ruff format
        language: system
        types_or: [python, pyi]
      - id: cython-lint
        name: cython-lint
        entry: python tools/lint_cython.py
        language: system
        files: \.(pyx|pxd|pxi)$
        pass_filenames: false
      - id: sync-faces
        name: generate the classes for threads
        entry: python tools/sync_faces.py
        language: system
        files: ^(src/quorate/(api|mapping|recipes|services)|tools)/
        pass_filenames: false
      - id: mypy
        name: mypy
        entry: mypy
        language: system
        files: ^(src|bench|tools)/.*\.pyi?$
        pass_filenames: false
