"""The site's management package."""
