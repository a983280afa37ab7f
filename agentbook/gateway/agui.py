"""AG-UI, for chat front ends."""

from __future__ import annotations

from fastapi import APIRouter

router = APIRouter()
