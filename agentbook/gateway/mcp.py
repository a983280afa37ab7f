"""MCP, for assistants."""

from __future__ import annotations

from fastapi import APIRouter

router = APIRouter()
