"""What tests share: helpers, reference models and generators. `pythonpath` in pyproject.toml makes it importable."""
