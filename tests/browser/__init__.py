"""Tests in a real browser. As a package, they can share JupyterLab and Chromium, and end both after the last test."""
