"""Databases, topics and processes for scripts that test walpost on real servers. harness.sh sets the environment."""
