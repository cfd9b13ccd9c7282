"""A module of the project to which two_stages.py belongs."""

import keras


class Gain(keras.Layer):
    def __init__(self, gain):
        super().__init__()
        self.gain = gain

    def call(self, inputs):
        return self.gain * inputs
