"""Serving and averaging of models: the service's central model, or a gossiping worker's model."""
