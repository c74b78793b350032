"""Membership by SWIM with Lifeguard: probes, suspicion, gossip and push-pull sync."""
