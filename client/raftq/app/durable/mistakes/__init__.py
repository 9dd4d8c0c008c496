"""Warnings about common mistakes in durable tasks. None of them changes a run."""
