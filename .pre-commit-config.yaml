# The hooks use the tools in .venv, so their versions are those of requirements/dev.lock. "make lint" installs them.
repos:
  - repo: local
    hooks:
      - id: ruff-check
        name: ruff check
        entry: .venv/bin/ruff check --force-exclude --fix
        language: system
        types: [python]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format --force-exclude
        language: system
        types: [python]
      - id: djlint
        name: djlint
        entry: .venv/bin/djlint --lint --quiet
        language: system
        files: ^templates/.*\.html$
        require_serial: true
      - id: import-linter
        name: import-linter
        entry: .venv/bin/lint-imports --no-logo
        language: system
        types: [python]
        pass_filenames: false
      # Slow without a cache. Run it with: pre-commit run --hook-stage manual --all-files
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        types: [python]
        pass_filenames: false
        stages: [manual]
