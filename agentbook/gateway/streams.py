"""Journals and runs as server-sent events."""

from __future__ import annotations

from fastapi import APIRouter

router = APIRouter()
