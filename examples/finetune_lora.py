"""Fine-tunes DistilGPT2 with LoRA. Needs the extra `pretrained`; see docs/pretrained.md.

It trains for eight steps; the model needs more epochs to imitate its training data.
"""

import keras
import keras_hub
import tensorflow as tf

import tf_syncdist

things = ["soup", "film", "book", "train"]
texts = [f"The {thing} costs {price} euros." for thing in things for price in range(2, 34)]
data = tf.data.Dataset.from_tensor_slices(texts).shuffle(len(texts), seed=1).batch(16)

strategy = tf_syncdist.SyncReplicasStrategy()
with strategy.scope():
    preset = "hf://distilbert/distilgpt2"
    words = keras_hub.models.GPT2CausalLMPreprocessor.from_preset(preset, sequence_length=16)
    model = keras_hub.models.GPT2CausalLM.from_preset(preset, preprocessor=words)
    model.backbone.enable_lora(rank=4)
    model.compile(optimizer=keras.optimizers.AdamW(1e-3))
model.fit(data, epochs=1, shuffle=False)
if strategy.is_chief:
    print(model.generate("The soup", max_length=12))
