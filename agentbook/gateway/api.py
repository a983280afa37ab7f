"""The API for programs: runs, inputs, answers and journals."""

from __future__ import annotations

from fastapi import APIRouter

router = APIRouter()
