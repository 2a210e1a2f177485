"""The discrete-event engine: virtual time, seeded task scheduling and the escape guard."""
