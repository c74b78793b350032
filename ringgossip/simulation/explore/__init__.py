"""The search for faults in combinations of features: random stories, judged by the oracle, and shrunk.

Source: swarm testing (Groce et al. 2012). Each seed turns most features off, so that those that remain meet
often enough.
"""
