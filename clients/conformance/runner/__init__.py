"""Starts nodes and the programs of the languages, installs faults, and records histories."""
