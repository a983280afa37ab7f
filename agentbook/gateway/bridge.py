"""The bridge for workers in any language."""

from __future__ import annotations

from fastapi import APIRouter

router = APIRouter()
