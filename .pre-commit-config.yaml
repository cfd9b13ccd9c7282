# The hooks use the active environment, so their versions come from setup.cfg, as in CI.
repos:
  - repo: local
    hooks:
      - id: ruff
        name: ruff
        entry: ruff check --force-exclude
        language: system
        types_or: [python, pyi, jupyter]
      - id: mypy
        name: mypy
        entry: mypy
        language: system
        files: ^(tf_syncdist/|pyproject\.toml$)
        pass_filenames: false
