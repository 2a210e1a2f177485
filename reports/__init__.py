"""Pure renderers that turn traces and run results into HTML, SVG and text."""
